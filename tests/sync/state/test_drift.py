"""What the checks of a group show."""

import pytest
import torch
from torch import nn
from torch.utils.weak import WeakIdKeyDictionary

from thinwire.sync.reducer.checksums import checksum_of_tensors
from thinwire.sync.state.drift import (
    BUFFERS_DIFFER,
    MOVES_DIFFER,
    FrozenWeights,
    compared_buffers,
    drift_in,
    make_drift_check,
)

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


def test_a_running_scalar_is_compared_but_a_count_of_batches_is_not() -> None:
    def fault(first, second) -> str:
        buffers = (compared_buffers([torch.tensor(value)], []) for value in (first, second))
        checks = (make_drift_check(1, 0, [WEIGHT], each) for each in buffers)
        return drift_in(dict(enumerate(checks))).fault

    assert (fault(0.5, 0.9), fault(0.5, 0.5), fault(5, 9)) == (BUFFERS_DIFFER, "", "")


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


def frozen_layer() -> nn.Linear:
    torch.manual_seed(0)
    return nn.Linear(32, 32).requires_grad_(False)


def fault_after_changes(*changes) -> str:
    checks = {}
    for machine, change in enumerate(changes):
        layer = frozen_layer()
        frozen = FrozenWeights(layer.parameters())
        change(layer.weight.data)
        checks[machine] = make_drift_check(64, 0, [torch.ones(4)], frozen.samples_if_changed())
    return drift_in(checks).fault


def test_a_codebook_that_follows_each_machines_samples_is_a_fault() -> None:
    assert fault_after_changes(lambda w: w[:8].add_(1), lambda w: w[8:16].add_(1)) == BUFFERS_DIFFER


def test_a_teacher_that_moves_alike_on_all_machines_is_no_fault() -> None:
    assert fault_after_changes(lambda w: w.mul_(0.5), lambda w: w.mul_(0.5001)) == ""


def test_rounding_training_and_offloading_are_no_change() -> None:
    layer = frozen_layer()
    frozen = FrozenWeights(layer.parameters())
    layer.weight.data = layer.weight.data.bfloat16()
    layer.bias.requires_grad_().data.add_(1)
    assert frozen.samples_if_changed() == []
    layer.weight.data = torch.empty(0)
    assert frozen.samples_if_changed() == []


def test_what_another_optimizer_trains_in_turn_is_no_change() -> None:
    layer = frozen_layer()
    frozen = FrozenWeights(layer.parameters())
    layer.weight.data.add_(1)
    assert len(frozen.samples_if_changed()) == 2
    assert frozen.samples_if_changed(WeakIdKeyDictionary({layer.weight: True})) == []
