"""The order of streams, the room for a late round, and evening for state on the host."""

from __future__ import annotations

import logging
from contextlib import nullcontext

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

import thinwire as tw

pytest.importorskip("triton", minversion="3.6")
from tests.local_steps.runtime.impostor import CUDA, Far, Impostor, impostor, with_streams
from thinwire.algorithm.default_method.update import Coefficients, Trained, shaped_update
from thinwire.base import host
from thinwire.base.schedules import Stages
from thinwire.base.streams import StreamLock
from thinwire.local_steps.runtime.pacer import Pacer, Times


@pytest.mark.parametrize(
    ("lacks", "races"), [("", []), ("event", ["add_"]), ("record", ["freed"]), ("lock", ["sum"])]
)
def test_each_step_that_orders_the_streams_is_needed(lacks: str, races: list[str]) -> None:
    with with_streams() as card:
        lock, anchor, update = StreamLock(), Far(torch.zeros(3)), Far(torch.ones(3))
        beside = lock.second_stream(CUDA, [update] * (lacks != "record"))
        if lacks == "event":
            update.mul_(2)
        with beside():
            with lock:
                anchor.add_(update)
            del update
            card.thread.stream = card.streams[0]
            with nullcontext() if lacks == "lock" else lock:
                anchor.sum()
        assert card.races == races


@pytest.mark.parametrize(("peak", "blocks"), [(1000, 0), (1500, 1)])
def test_auto_overlaps_only_if_the_card_has_room(peak, blocks, monkeypatch, caplog) -> None:
    model = torch.nn.Linear(9, 10)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    worker = tw.LocalSGD(model, inner, group=tw.Seat(0, 2), **tw.isoloco()).worker
    worker.follow(Stages())
    monkeypatch.setattr(type(worker.members), "is_simulated", False)
    monkeypatch.setattr(worker.placement, "device", CUDA)
    monkeypatch.setattr(Far, "peak", peak)
    pacer = Pacer(worker)
    with with_streams() as card, caplog.at_level(logging.INFO, "thinwire"):
        card.limit = 2000
        for round in (1, 2):
            pacer.step_begins()
            pacer.step_ends()
            pacer.round_ended(round - 1, 1.0, 1.0)
            assert Times(*pacer.note(round)).blocks == blocks
    assert caplog.text.count("overlaps no rounds") == blocks


def test_state_on_the_host_is_evened_out_on_the_models_card() -> None:
    end = torch.randn(32, 48, generator=torch.Generator().manual_seed(0))
    near = shaped_update([Trained(0 * end, end, Coefficients(2, 1))], host.CPU).float()
    Far.counts.clear()
    with Impostor():
        far = shaped_update([Trained(0 * end, Far(end), Coefficients(2, 1))], host.CPU).float()
    assert Far.counts["to_device"] == end.nbytes
    assert 0 < (far - near).norm() < 0.05 * near.norm()


class Reads(TorchDispatchMode):
    """Counts the numbers that Python reads from tensors; on a device each is a wait."""

    count = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        self.count += func is torch.ops.aten._local_scalar_dense.default
        return func(*args, **(kwargs or {}))


@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("way", [tw.LocalSGD, tw.attach])
def test_a_step_with_a_scaler_waits_as_often_as_without_thinwire(way, fused: bool) -> None:
    found = []
    for rounds in (False, True):
        torch.manual_seed(0)
        model, scaler, reads = torch.nn.Linear(4, 4), torch.amp.GradScaler("cpu"), Reads()
        optimizer = torch.optim.AdamW(model.parameters(), fused=fused)
        if rounds:
            made = way(model, optimizer, **tw.isoloco(H=8))
            optimizer = made if way is tw.LocalSGD else optimizer
        for step, factor in enumerate((1, 1, torch.inf, 1)):
            optimizer.zero_grad()
            scaler.scale(model(torch.ones(4)).sum() * factor).backward()
            with reads if step else nullcontext():
                scaler.step(optimizer)
            scaler.update()
        found.append((reads.count, model.weight.tolist()))
    assert found[0] == found[1]


def test_a_state_that_is_kept_on_the_card_follows_an_anchor_on_the_host() -> None:
    with impostor(interpreted=False):
        models = [torch.nn.ParameterList([Far(torch.zeros(4, 4))]) for _ in range(2)]
        settings = {"H": 2, "late": 1, "outer_on": "cpu", "compressor": tw.Identity()}
        workers = [
            tw.LocalSGD(m, torch.optim.SGD(m.parameters(), 1.0), group=tw.Seat(n, 2), **settings)
            for n, m in enumerate(models)
        ]
        both, kept = tw.LockStep(workers), {}
        for _ in range(5):
            for n, model in enumerate(models):
                model[0].grad = Far(torch.full((4, 4), 2.0 * n))
            both.step()
            kept = kept or models[0].state_dict()
        assert kept["0"].near.tolist() == [[-4.0] * 4] * 4
