"""What the checks of a group show."""

import pytest
import torch

from thinwire.sync.reducer.checksums import checksum_of_tensors
from thinwire.sync.state.drift import MOVES_DIFFER, drift_in, make_drift_check

WEIGHT = torch.randn(40, 30, generator=torch.Generator().manual_seed(0))
MASK = torch.full((4, 4), -torch.inf).triu(1)


def check(weight=WEIGHT, buffer=MASK):
    return make_drift_check(1, 0, [weight, torch.empty(0)], [buffer, torch.arange(3)])


def test_a_bit_up_does_not_hide_a_bit_down() -> None:
    other = WEIGHT.clone()
    other.view(torch.int32)[0, :2] += torch.tensor([1, -1])
    assert checksum_of_tensors([other]) != checksum_of_tensors([WEIGHT])
    assert list(drift_in({0: check(), 1: check(other)}).differing) == [1]


def test_other_weights_and_buffers_have_a_distance() -> None:
    drift = drift_in({0: check(), 1: check(), 2: check(WEIGHT + 0.5, buffer=MASK + 1)})
    assert (drift.broken, drift.differing, drift.buffers) == ({}, [2], 1)
    assert drift.weights == pytest.approx(0.5 * len(drift.reference.weights) ** 0.5)


def test_a_leader_with_one_nan_is_not_the_reference() -> None:
    spoilt = WEIGHT.clone()
    spoilt[0, 1] = torch.nan
    drift = drift_in({0: check(spoilt), 1: check()})
    assert (list(drift.broken), drift.reference) == ([0], check())


def test_a_few_rows_of_a_large_buffer_count_by_their_norm() -> None:
    bank = torch.rand(10_000, 64, generator=torch.Generator().manual_seed(0))
    other = bank.clone()
    other[5000:5100] = 0
    assert 0.04 < drift_in({0: check(buffer=bank), 1: check(buffer=other)}).buffers < 0.25


def fault_after(own_move, dtype=torch.float32) -> str:
    checks = {}
    for machine, move in enumerate((0.01 * WEIGHT, own_move)):
        before, after = (check(each.to(dtype)) for each in (WEIGHT, WEIGHT + move))
        moves = [now - then for now, then in zip(after.weights, before.weights, strict=True)]
        checks[machine] = after._replace(step=2, since=1, moves=moves)
    return drift_in(checks).fault


def test_only_a_move_that_no_rounding_explains_is_a_fault() -> None:
    assert fault_after(0.0102 * WEIGHT) == ""
    assert fault_after(0.013 * WEIGHT) == MOVES_DIFFER
    assert fault_after(0.013 * WEIGHT, torch.bfloat16) == ""
    assert fault_after(-0.01 * WEIGHT, torch.bfloat16) == MOVES_DIFFER
