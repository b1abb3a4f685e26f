"""One table of ways in against options: a typed option takes effect, or an error names both."""

from __future__ import annotations

import inspect
import re
from importlib.util import find_spec
from typing import Any

import pytest
import torch

import thinwire as tw
from tests.integration.groups import settings_jobs as jobs
from tests.integration.groups.settings_jobs import command
from tests.integration.groups.ways import Job, net, run_of
from thinwire.algorithm.compress import FOR_HUBS
from thinwire.base.command import SETTINGS, VARIABLE
from thinwire.base.schedules import staged
from thinwire.local_steps.resolve import PLAIN_SETTINGS, resolve

TYPED = "command line"
UNCOMPRESSED = {"H": 1, "compressor": tw.Identity(), "outer": tw.Average()}
DEFAULT = tw.isoloco(staged("auto"))
WAYS_IN = {
    "LocalSGD": UNCOMPRESSED, "attach": UNCOMPRESSED, "drop-in": DEFAULT, "prefix": DEFAULT,
    "Trainer": UNCOMPRESSED, "Lightning": UNCOMPRESSED, "Accelerate": UNCOMPRESSED,
    "prefix, Trainer": DEFAULT, "prefix, Lightning": DEFAULT,
}  # fmt: skip
EACH = {
    "late": 1, "fragments": 2, "outer_on": "cpu", "residual": "bfloat16", "buffers": "local",
    "clear_residual_at_drop": 0.5, "seed": 7,
}  # fmt: skip
TRAINERS = [
    pytest.mark.xdist_group("contract of trainers"),
    pytest.mark.skipif(
        not all(map(find_spec, ("transformers", "accelerate", "lightning"))), reason="no trainers"
    ),
]


def by(source: str, **values: Any) -> dict[str, Any]:
    return {name: (value, source) for name, value in values.items()}


def table(default: dict[str, Any]) -> list[Any]:
    """Returns rows of the command line, the script's arguments, and the settings or the error."""
    left_out = by("default", **default)
    return [
        (command(), {}, left_out),
        (command(H=4), {}, left_out | by(TYPED, H=4)),
        (command("isoloco", EACH), {}, by(TYPED, **tw.isoloco(), **EACH)),
        (command(density=0.1), {}, by(TYPED, **tw.qsparse_local_sgd(density=0.1))),
        (command(None, {"ranks_per_worker": 2}), {}, "ranks.per.worker.* 2?.*1"),
        (command(), {"H": 8}, left_out | by("script", H=8)),
        (command("diloco"), {"H": 3}, by(TYPED, **tw.diloco()) | by("script", H=3)),
        (command(H=8), tw.isoloco(8), by("script", **tw.isoloco()) | by(TYPED, H=8)),
        (command(H=4), {"H": 1}, "--H` gives H=4, but the script gives H=1"),
        (command(None, {"seed": 1}), {"seed": 0}, "seed=1, but the script gives seed=0"),
        (command("isoloco"), tw.qsparse_local_sgd(), "isoloco` gives outer=Evened.*outer=Average"),
    ]


def check(rows: list[Any], found: list[Any]) -> None:
    for (*case, expected), got in zip(rows, found, strict=True):
        assert type(got) is type(expected), (case, got)
        if isinstance(expected, str):
            assert re.search(expected, got), (case, got)
        else:
            assert {name: got[name] for name in expected} == expected, case


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.parametrize(
    "way_in", [pytest.param(w, marks=TRAINERS * (n > 3)) for n, w in enumerate(WAYS_IN)]
)
def test_ways_in_against_options(way_in: str, tmp_path) -> None:
    rows = [row for row in table(WAYS_IN[way_in]) if not (row[1] and "prefix" in way_in)]
    plain = way_in in list(WAYS_IN)[:4]
    job = jobs.decides if plain else Job("tests.integration.groups.trainer_jobs", "decides")
    with run_of("process group", tmp_path) as run:
        first, second = run.values(job, way_in=way_in, cases=[row[:2] for row in rows])
    check(rows, first)
    check(rows, second)
    assert ("this run saves nothing" in run.logs[0]) == (WAYS_IN[way_in] is UNCOMPRESSED)
    assert (
        "isoloco, the largest 5 % of entries in 2 bits each, with orthogonalized updates"
        in run.logs[0]
    )
    assert "From the command line: H=4\n" in run.logs[0]


@pytest.mark.exhaustive
@pytest.mark.network
def test_a_hub_fills_in_what_is_left_out_and_overrules_no_option(tmp_path) -> None:
    rows = [
        (command(), {}, by("stored run", H=2, compressor=FOR_HUBS)),
        (command(), tw.qsparse_local_sgd(2), by("stored run", compressor=FOR_HUBS)),
        (command(None, {"outer_on": "cpu"}, H=2), {}, by(TYPED, H=2, outer_on="cpu")),
        (command(H=4), {}, "H is 4 here and 2 on the hub"),
        (command(), {"H": 1}, "H is 1 here and 2 on the hub"),
        (command("qsparse_local_sgd", H=2), {}, "0.05.* here and .*0.01.* on the hub"),
    ]
    with run_of("hub", tmp_path, N=1) as run:
        check(rows, *run.values(jobs.decides, way_in="join", cases=[row[:2] for row in rows]))


def alone(**settings: Any) -> tw.LocalSGD:
    return tw.LocalSGD(model := net(), torch.optim.SGD(model.parameters(), 0.1), **settings)


def test_a_stored_run_overrules_no_option(monkeypatch) -> None:
    papers = alone(**tw.qsparse_local_sgd()).state_dict()
    earlier = alone(**tw.isoloco(lr=2.5)).state_dict()
    monkeypatch.setenv(VARIABLE, command("isoloco"))
    optimizer = alone()
    with pytest.raises(tw.ConfigError, match=r"outer Average\(\); here it is Evened"):
        optimizer.load_state_dict(papers)
    # The same command has stored this one, in an earlier release.
    optimizer.load_state_dict(earlier)
    assert (optimizer.outer, optimizer.sources["outer"]) == (tw.Isotropic(), "stored run")
    monkeypatch.setenv(VARIABLE, command("isoloco", H="auto"))
    with pytest.raises(tw.ConfigError, match="H 8; here it is 'auto'"):
        alone().load_state_dict(earlier)


def test_an_assignment_overrules_no_option(monkeypatch) -> None:
    monkeypatch.setenv(VARIABLE, command(H=4))
    optimizer = alone()
    optimizer.seed = 3
    with pytest.raises(tw.ConfigError, match="gives H=4, but the script gives H=5"):
        optimizer.H = 5
    assert (optimizer.H, optimizer.sources["seed"]) == (4, "script")


def test_the_default_fits_what_the_script_has_chosen() -> None:
    assert resolve({"exchange": tw.Gather()}, "wrapper")["outer"] == tw.Average()
    assert resolve({"compressor": None}, "wrapper")["compressor"] is None
    assert resolve({"late": 0}, "wrapper")["H"] == 8


def test_the_tables_have_all_settings() -> None:
    known = inspect.signature(tw.LocalSGD).parameters.values()
    defaults = {each.name: each.default for each in known if each.kind is each.KEYWORD_ONLY}
    assert defaults == {**PLAIN_SETTINGS, "group": None, "site": None, "on_round": None}
    assert tuple(EACH) == SETTINGS
