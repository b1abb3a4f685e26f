"""A frozen parameter that a script writes is compared among the machines, like a buffer."""

import torch
from torch import nn
from torch.utils.weak import WeakIdKeyDictionary

from thinwire.sync.state.drift import BUFFERS_DIFFER, FrozenWeights, drift_in, make_drift_check


def frozen_layer() -> nn.Linear:
    torch.manual_seed(0)
    return nn.Linear(32, 32).requires_grad_(False)


def fault_after(*changes) -> str:
    checks = {}
    for machine, change in enumerate(changes):
        layer = frozen_layer()
        frozen = FrozenWeights(layer.parameters())
        change(layer.weight.data)
        checks[machine] = make_drift_check(64, 0, [torch.ones(4)], frozen.samples_if_changed())
    return drift_in(checks).fault


def test_a_codebook_that_follows_each_machines_samples_is_a_fault() -> None:
    assert fault_after(lambda w: w[:8].add_(1), lambda w: w[8:16].add_(1)) == BUFFERS_DIFFER


def test_a_teacher_that_moves_alike_on_all_machines_is_no_fault() -> None:
    assert fault_after(lambda w: w.mul_(0.5), lambda w: w.mul_(0.5001)) == ""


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
