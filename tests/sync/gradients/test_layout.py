"""Thin tensors and the leading low-rank factors get 8 bits at every width."""

import pytest
import torch
from torch import nn

from tests.sync.in_memory import Exchange
from thinwire.sync.gradients.layout import planned_bits, shapes_of
from thinwire.sync.gradients.widths import LOW_RANK_WIDTHS
from thinwire.sync.reducer.mean import GradientMean

GROUPS = pytest.mark.parametrize(("N", "owners"), [(2, ()), (3, (0, 1, 2))], ids=str)


def precise_shapes(*shapes):
    found = shapes_of([torch.empty(shape, device="meta") for shape in shapes])
    return [shape for shape, each in zip(shapes, found, strict=True) if each.is_precise]


def mean_of(gradients, bits, N, owners):
    means = [GradientMean([torch.zeros_like(each) for each in gradients]) for _ in range(N)]
    for mean in means:
        for p, gradient in zip(mean.params, gradients, strict=True):
            p.grad = gradient.clone()
    Exchange(means, bits, owners).run()
    return [p.grad for p in means[0].params]


def test_thin_tensors_are_precise_while_they_are_a_small_share() -> None:
    lstm = [tuple(p.shape) for p in nn.LSTM(8, 256).parameters()]
    assert precise_shapes(*lstm) == [(1024, 8), (1024,), (1024,)]
    assert precise_shapes((8, 768), (768, 8), (2, 768), (2,)) == [(2, 768), (2,)]
    assert precise_shapes((1 << 20, 2), (64, 64), (64,)) == [(64,)]


@GROUPS
@pytest.mark.parametrize("bits", [4, 3, 2, 1, 0.5])
def test_a_small_entry_of_a_vector_arrives_in_its_own_step(bits, N, owners) -> None:
    vector = torch.tensor([1.0, -0.03] * 150)
    matrix = torch.randn(256, 256, generator=torch.Generator().manual_seed(0))
    found, _ = mean_of([vector, matrix], bits, N, owners)
    torch.testing.assert_close(found, vector, rtol=0.2, atol=0)


@GROUPS
def test_the_leading_factors_lose_less_than_4_bits_would(N, owners) -> None:
    draw = torch.Generator().manual_seed(0)
    left, right = torch.randn(2, 256, 256, generator=draw)
    matrix = left * 0.4 ** torch.arange(256) @ right
    (found,) = mean_of([matrix], 1, N, owners)
    assert (found - matrix).norm() < 0.05 * matrix.norm()  # In 4 bits, the error is 0.14.


@pytest.mark.parametrize("bits", LOW_RANK_WIDTHS)
def test_precise_numbers_are_paid_from_the_width(bits) -> None:
    with torch.device("meta"):
        shapes = shapes_of(nn.TransformerEncoderLayer(768, 12, 3072).parameters())
    assert planned_bits(shapes, bits) == pytest.approx(bits, rel=0.02)
