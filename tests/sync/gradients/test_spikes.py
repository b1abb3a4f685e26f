"""What a script has clipped, discarded or masked does not return through the codec."""

import pytest
import torch

from tests.sync.in_memory import Exchange
from thinwire.sync.reducer.mean import GradientMean


def means_of(machines: int, hook=None) -> list[GradientMean]:
    weights = [torch.zeros(256, 256, requires_grad=True) for _ in range(machines)]
    for weight in weights if hook else ():
        weight.register_hook(hook)
    return [GradientMean([weight]) for weight in weights]


def exchange(means, bits, random, first_scale=1.0, mask=1.0) -> torch.Tensor:
    for index, mean in enumerate(means):
        gradient = mask * torch.randn(256, 256, generator=random)
        mean.params[0].grad = gradient if index else first_scale * gradient
    Exchange(means, bits).run()
    return means[0].params[0].grad


@pytest.mark.parametrize("machines", [2, 3])
@pytest.mark.parametrize("bits", [8, 4, 2, 1])
@pytest.mark.parametrize("scales", [[1] * 9 + [1e5], [100, 1] * 9 + [100]], ids=["once", "often"])
def test_the_step_after_a_spike_is_an_ordinary_one(scales, bits, machines) -> None:
    norms = []
    for earlier_scales in ([1] * len(scales), scales):
        means = means_of(machines)
        random = torch.Generator().manual_seed(0)
        for scale in earlier_scales:
            exchange(means, bits, random, scale)
        norms.append(exchange(means, bits, random).norm())
    assert norms[1] < 1.5 * norms[0]


@pytest.mark.parametrize("bits", [4, 2, 1, 0.5])
def test_elements_that_a_hook_masks_stay_zero(bits) -> None:
    mask = torch.ones(256, 256).tril()
    means = means_of(2, mask.mul)
    random = torch.Generator().manual_seed(0)
    for _ in range(3):
        assert not exchange(means, bits, random, mask=mask).triu(1).any()
