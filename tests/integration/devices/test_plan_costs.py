"""A plan's measurements and the first step's check work on a device that queues its work."""

from __future__ import annotations

import pytest
import torch

from thinwire.script.join_mode.process.first_result import FirstLoss, FirstResult
from thinwire.script.join_mode.trial import device_costs
from thinwire.sync.gradients.widths import LADDER
from thinwire.sync.reducer import checksums
from thinwire.sync.state import drift

pytest.importorskip("triton", minversion="3.6")  # The impostor imports it.
if torch.cuda.is_available():
    pytest.skip("here is a real one: tests/integration/gpu", allow_module_level=True)

from tests.integration.devices.on_card import card_with, new_gradient, new_model, put


def model_with_gradients(is_far: bool) -> torch.nn.Module:
    model = new_model(is_far)
    for p in model.parameters():
        p.grad = put(new_gradient(p.shape), is_far)
    return model


@pytest.mark.slow
def test_a_plan_waits_for_each_copy_to_the_host(monkeypatch) -> None:
    monkeypatch.setattr(device_costs, "REPEATS", 2)
    with card_with("triton") as card:
        monkeypatch.setattr(device_costs, "wait_for_device", lambda _: card.reach_next_event())
        model = model_with_gradients(is_far=True)
        seconds = device_costs.coding_seconds([*model.parameters()], [model], on_host=False)
        assert ([*seconds], card.races) == ([*LADDER], [])


def test_the_first_result_of_a_card_equals_that_of_the_host(monkeypatch) -> None:
    def result_of(model) -> FirstResult:
        torch.manual_seed(0)
        return FirstResult.of(torch.optim.SGD(model.parameters()), [model], 0, 1, FirstLoss(1.0))

    expected = result_of(model_with_gradients(is_far=False))
    with card_with("triton") as card:
        for module in (checksums, drift):  # The impostor's tensors are of a subclass.
            monkeypatch.setattr(module, "is_dense", lambda _: True)
        monkeypatch.setattr(torch.cuda, "default_generators", [torch.Generator()])
        assert (result_of(model_with_gradients(is_far=True)), card.races) == (expected, [])
