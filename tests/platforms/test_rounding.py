"""Steps that round alike on all systems. tests/wine compares two systems' bits."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from tests.platforms.optimizer_steps import OPTIMIZERS, trained
from thinwire.script.joined.synchronous.rounding import SameRounding


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_the_steps_are_torchs_but_for_rounding(name: str) -> None:
    torch.testing.assert_close(trained(name, is_alike=True), trained(name, is_alike=False))


def test_each_product_and_each_sum_is_rounded_by_itself() -> None:
    x, y, z = torch.rand(3, 1007, generator=torch.Generator().manual_seed(0))
    a, b, c, factor = x.numpy(), y.numpy(), z.numpy(), np.float32(0.3)
    with SameRounding():
        found = [x.add(y, alpha=0.3), x.clone().addcmul_(y, z, value=0.3), x.lerp(y, 0.3)]
    expected = [a + b * factor, a + b * factor * c, a + (b - a) * factor]
    assert [each.tolist() for each in found] == [each.tolist() for each in expected]
