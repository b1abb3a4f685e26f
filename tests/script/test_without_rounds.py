"""An optimizer of bare tensors is noticed if it trains beside the model."""

import pytest
import torch

from thinwire.script.without_rounds import LASTING_STEPS, Reason, WithoutRounds


@pytest.mark.parametrize("model_steps", [0, 1])
def test_bare_tensors_are_named_only_if_synchronous_steps_go_on_meanwhile(model_steps) -> None:
    optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)], 0.1)
    optimizers = WithoutRounds()
    optimizers.add(optimizer, Reason.NOT_SHARED, [])
    steps = range(2 * LASTING_STEPS)
    named = sum(optimizers.trains_alone(optimizer, [], 5 + n * model_steps) for n in steps)
    assert named == model_steps
