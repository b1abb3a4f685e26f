"""A hub's defaults learn from the first round on, and a run keeps those that it began with."""

from __future__ import annotations

import pytest
import torch
from typer.testing import CliRunner

import thinwire as tw
from tests.hub.hub_cases import Worker, core, first_model, same_state
from tests.hub.live_hub import join, live, train
from thinwire.cli import app, hub
from thinwire.hub import server
from thinwire.hub.settings import HubSettings

ONE_PERCENT = tw.TopK(density=0.01) >> tw.Sign()
CONSTANT = HubSettings(compressor=ONE_PERCENT, exchange=tw.Hub(downlink=tw.Stream(ONE_PERCENT)))


def left_after_five_rounds(settings: HubSettings) -> float:
    """Three workers halve their models in each round; returns what is left of the first model."""
    live, again = (core(settings.exchange, settings.compressor) for _ in range(2))
    workers = [Worker(live, name) for name in "abc"]
    records = [record for worker in workers for record in worker.records]
    for worker in workers * 5:
        records += worker.say(params=worker.state.anchor / 2)
    for record in records:
        again.replay(record)
    same_state(live.state, again.state)
    assert live.is_brief, "its updates are applied in batches"
    assert torch.equal(workers[-1].state.anchor, live.state.anchor)
    return float(live.state.anchor.norm() / first_model().norm())


def test_five_rounds_reach_the_workers() -> None:
    assert left_after_five_rounds(HubSettings()) < 0.6 < left_after_five_rounds(CONSTANT)


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.parametrize("downlink", [tw.Stream(), tw.Exact(), tw.PerWorker()], ids=type)
def test_a_live_hub_takes_the_frames_of_every_round_and_of_a_late_worker(
    downlink, tmp_path
) -> None:
    settings, sizes = HubSettings(H=1, exchange=tw.Hub(downlink=downlink)), []
    with live(tmp_path, settings=settings, model=torch.nn.Linear(6, 5000)) as running:
        for _ in range(2):
            optimizer, model = join(
                running, model=torch.nn.Linear(6, 5000), on_round=lambda r: sizes.append(r.uplink)
            )
            train(optimizer, model, 30)
            optimizer.leave()
        assert running.state.applied == 60
    assert sizes[29] < sizes[0] == sizes[30] < sizes[1]


def test_a_run_that_began_with_the_former_default_keeps_it(tmp_path) -> None:
    def opened(settings: HubSettings) -> HubSettings:
        made = server.HubServer(settings, [("w", torch.ones(9))], tmp_path)
        made.journal.close()
        assert made.description["settings"] == made.settings.as_dict()
        assert made.core.compressor == made.settings.compressor
        return made.settings

    assert opened(CONSTANT) == opened(HubSettings()) == CONSTANT
    assert opened(HubSettings(compressor=ONE_PERCENT)) == CONSTANT
    with pytest.raises(tw.ConfigError, match="holds the state of a run whose compressor"):
        opened(HubSettings(compressor=tw.TopK(density=0.01, thinning=0.5) >> tw.Sign()))


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("", HubSettings()),
        ("--density 0.01", CONSTANT),
        ("--down 0.01", CONSTANT),
        ("--thinning 0", CONSTANT),
        ("--density 0.01 --thinning 0.75", HubSettings()),
    ],
)
def test_a_density_on_the_command_line_is_constant(options, expected, monkeypatch) -> None:
    def stop(settings, *_):
        raise LookupError(settings)

    monkeypatch.setattr(server, "HubServer", stop)
    for name in ("load_model", "configure_logging", "go_on_at_renewals"):
        monkeypatch.setattr(hub, name, lambda *_: None)
    ended = CliRunner().invoke(app, f"hub --model-from m --state s {options}".split())
    assert ended.exception.args == (expected,)
