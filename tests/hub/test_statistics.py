"""A hub keeps the running statistics of its model, sends them to its workers, and exports them."""

from __future__ import annotations

import shutil

import pytest
import torch
from torch import nn

pytest.importorskip("grpc")
from tests.hub.live_hub import join, live, train
from thinwire.algorithm.serialization.statistics import seal_layers
from thinwire.hub.endpoint import HubRefused
from thinwire.hub.reader import hub_model
from thinwire.hub.statistics import read_layout


def normed(tracks: bool = True) -> nn.Module:
    torch.manual_seed(0)
    norm = nn.BatchNorm1d(6, affine=False, track_running_stats=tracks)
    return nn.Sequential(norm, nn.Linear(6, 5), nn.BatchNorm1d(5), nn.Linear(5, 2))


def buffers(state) -> dict[str, list]:
    state = state.state_dict() if isinstance(state, nn.Module) else state
    return {name: t.tolist() for name, t in state.items() if "running" in name or "num_" in name}


@pytest.mark.exhaustive
def test_statistics_reach_other_workers_and_outlast_a_stop_and_a_crash(tmp_path) -> None:
    with live(tmp_path / "hub", model=normed()) as hub:
        (first, one), (second, other) = (join(hub, model=normed()) for _ in range(2))
        train(first, one, 2)
        own = one[0].running_mean.clone()
        second.sync()
        assert buffers(other) == buffers(one) != buffers(normed())
        other[0].running_mean += 1
        second.sync()
        torch.testing.assert_close(other[0].running_mean, own + 0.5)
        assert buffers(hub_model(tmp_path / "hub")[1]) == buffers(other)
        shutil.copytree(tmp_path / "hub", tmp_path / "crashed")
        counted = first.stats.sent.total() + second.stats.sent.total()
        assert hub.server.service.meter.up == counted
        assert hub.server.service.meter.down == sum(
            w.stats.received.total() for w in (first, second)
        )
        first.leave(), second.leave()
    for folder in ("hub", "crashed"):
        with live(tmp_path / folder, model=normed()) as hub:
            optimizer, model = join(hub, model=normed())
            assert buffers(model) == buffers(other)
            optimizer.leave()


def test_an_update_that_comes_again_counts_its_statistics_once(tmp_path) -> None:
    with live(tmp_path, model=normed()) as hub:
        optimizer, model = join(hub, model=normed())
        made: list[bytes] = []
        optimizer.stats.witness = lambda frame, own: own and made.append(bytes(frame))
        train(optimizer, model, 1)
        transport = optimizer.worker.members.transport
        reply, transport.statistics_up = transport.statistics_down, made[1]
        transport._update(made[0])
        assert (transport.statistics_down, hub.state.statistics.counts) == (reply, {0: 1, 1: 1})
        optimizer.leave()


@pytest.mark.exhaustive
def test_statistics_in_eval_mode_and_local_ones_are_not_sent(tmp_path) -> None:
    with live(tmp_path, model=normed()) as hub:
        for model, given in ((normed().eval(), {}), (normed(), {"buffers": "local"})):
            optimizer, _ = join(hub, model=model, **given)
            train(optimizer, model, 2)
            assert optimizer.stats.sent["BUFFERS"] == 0
            optimizer.leave()
        assert not hub.state.statistics.layers


@pytest.mark.exhaustive
def test_a_worker_with_other_layers_keeps_its_own_statistics_and_is_told(tmp_path) -> None:
    with live(tmp_path, model=normed()) as hub:
        join(hub, model=normed())[0].leave()
        with pytest.warns(UserWarning, match="keeps its own BatchNorm statistics"):
            optimizer, model = join(hub, model=normed(tracks=False))
        train(optimizer, model, 2)
        assert int(model[2].num_batches_tracked) == 4
        assert not hub.state.statistics.layers
        optimizer.leave()


@pytest.mark.exhaustive
def test_an_update_with_broken_statistics_is_refused_whole(tmp_path, monkeypatch) -> None:
    def infinite(layers, *rest):
        return seal_layers({n: values / 0 for n, values in layers.items()}, *rest)

    monkeypatch.setattr("thinwire.hub.group.seal_layers", infinite)
    with live(tmp_path, model=normed()) as hub:
        optimizer, model = join(hub, model=normed())
        with pytest.raises(HubRefused, match="no valid statistics"):
            train(optimizer, model, 1)
        assert (hub.state.applied, hub.state.statistics.layers) == (0, {})
        optimizer.leave()


@pytest.mark.parametrize(
    "given",
    [None, 3, [], [[]], [[["a", [2], "load"]]], [[["a", [-1], "float32"]]],
     [[["a", [1 << 20, 1 << 20], "float32"]]], [[[1, [2], "float32"]]], [[["a", "", "float32"]]],
     {"a": 1}],
    ids=repr,
)  # fmt: skip
def test_a_layout_that_makes_no_sense_is_not_kept(given) -> None:
    assert read_layout(given) is None
