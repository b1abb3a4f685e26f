"""If a message for a joint decision arrives damaged, all ranks raise an error."""

from __future__ import annotations

import pytest
import torch

import thinwire as tw
from tests.algorithm.exchange.plain_sim import Fault, Group, Setting, every_fault
from thinwire.algorithm.exchange.consensus import compare
from thinwire.errors import FrameError, TransportError
from thinwire.local_steps.runtime.finish import take_written


class Decides(Group):
    """Two workers that join, and then take one decision in which the last rank differs."""

    def __init__(self, decision: str, shards: int, faults: tuple[Fault, ...] = ()) -> None:
        self.decision, self.joined = decision, {}
        setting = Setting(tw.Gather(), tw.Identity(), shards=shards, books=False)
        super().__init__(setting, 2, 0, faults)

    def life(self, rank: int):
        yield from self.workers[rank].join()
        self.joined[rank] = len(self.shapes[rank])
        worker, last = self.workers[rank].worker, rank == self.N - 1
        if self.decision == "compare":
            held = {"model": (worker.anchor + last, worker.spans)}
            yield from worker.fail_together(compare(held, worker.ctx()))
            return
        with torch.no_grad():
            self.params[rank][0].add_(torch.nan if last and self.decision == "finite" else last)
        yield from take_written(worker, last or self.decision == "finite", worker.members.together)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("decision", "shards", "found"),
    [
        ("compare", 1, tw.DivergedError),
        ("written", 1, tw.ConfigError),
        ("written", 2, tw.ConfigError),
        ("finite", 1, tw.NonFiniteError),
        ("finite", 2, tw.NonFiniteError),
    ],
)
def test_what_one_rank_says_is_not_lost_in_silence(decision: str, shards: int, found: type) -> None:
    calm = Decides(decision, shards)
    assert [type(calm.errors[rank]) for rank in range(calm.N)] == [found] * calm.N
    faults = [f for f in every_fault(calm, ("lost", "wrong")) if f.at >= calm.joined[f.rank]]
    assert len(faults) >= 4
    for fault in faults:
        group = Decides(decision, shards, (fault,))
        assert set(group.errors) == set(range(group.N)), fault
        assert "frame from rank" in str(group.errors[fault.rank]), fault
        assert all(
            isinstance(e, (found, FrameError, TransportError)) for e in group.errors.values()
        )
