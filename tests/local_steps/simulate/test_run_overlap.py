"""Rounds beside local steps in virtual time: the same frames, and steps that wait no longer."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.algorithm.exchange.traffic import Sizes
from thinwire.local_steps.simulate.run import Method, run_sizes, run_training
from thinwire.local_steps.simulate.virtual_time import Compute

H, N, ROUNDS = 8, 3, 4
EIGHT = tw.QSGD(bits=8, norm="max", scale="none", bucket=64, coding="fixed")
LINK = tw.Link.parse("1mbit,5ms")
every = pytest.mark.parametrize(("late", "F"), [(0, 1), (3, 1), (0, 2), (4, 2), (8, 4)])


@pytest.mark.exhaustive
@every
@pytest.mark.parametrize("exchange", [tw.Ring("two-phase"), tw.Gossip()], ids=repr)
@pytest.mark.parametrize(
    "compute", [Compute(0.01), Compute(0.01, own=0.002, decode=1e-7)], ids=repr
)
def test_frames_of_a_size_take_the_time_of_real_ones(exchange, compute, late: int, F: int) -> None:
    models = [nn.Sequential(nn.Linear(30, 40), nn.Linear(40, 30)) for _ in range(N)]
    workers = [
        tw.LocalSGD(
            m, torch.optim.SGD(m.parameters(), lr=0.01), H=H, compressor=EIGHT, exchange=exchange,
            group=tw.Seat(rank, N), late=late, fragments=F,
        )
        for rank, m in enumerate(models)
    ]  # fmt: skip
    closures = [lambda _, m=m: m(torch.ones(1, 30)).square().mean().backward() for m in models]
    real = run_training(workers, closures, [LINK] * N, ROUNDS * F, compute)
    method = Method(exchange, Sizes(EIGHT, workers[0].worker.spans), H, 1, late, F)
    sized = run_sizes(method, [LINK] * N, ROUNDS * F, compute)
    assert real.sent == sized.sent
    assert real.now == pytest.approx(sized.now, rel=1e-9)


def seconds_of_rounds(late: int, F: int, step: float) -> float:
    """Seconds of one round of the whole model among those that follow each other."""
    method = Method(tw.Gather(), Sizes(EIGHT, 100_000), H, 1, late, F)
    few, many = (run_sizes(method, [LINK] * N, n * F, Compute(step)).now for n in (2, 12))
    return (many - few) / 10


def test_what_is_late_enough_is_never_waited_for() -> None:
    talk = seconds_of_rounds(0, 1, 0.0)
    step = talk / 4
    assert seconds_of_rounds(0, 1, step) == pytest.approx(H * step + talk)
    assert seconds_of_rounds(2, 1, step) == pytest.approx(H * step + talk / 2)
    assert seconds_of_rounds(4, 1, step) == pytest.approx(H * step)


def test_fragments_divide_a_round_and_use_the_line_evenly() -> None:
    talk = seconds_of_rounds(0, 1, 0.0)
    step = talk / 4
    assert seconds_of_rounds(0, 4, step) == pytest.approx(H * step + talk, rel=0.05)
    # A quarter of the model takes a step, and the latency of a message.
    assert seconds_of_rounds(2, 4, step) == pytest.approx(H * step, rel=1e-6)


def test_a_line_that_is_always_full_sets_the_pace() -> None:
    talk = seconds_of_rounds(0, 1, 0.0)
    assert seconds_of_rounds(H, 1, talk / 32) == pytest.approx(talk)
