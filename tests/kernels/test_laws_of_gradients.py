"""The fast tables encode and apply gradients with the definition's bits, on every odd input."""

from __future__ import annotations

import pytest
import torch

from tests.kernels.kernel_cases import same
from thinwire.kernels import Kernels, cpu, reference
from thinwire.kernels import gradient_format as form
from thinwire.kernels.gradient_format import BITS, BLOCK

pytestmark = pytest.mark.filterwarnings("ignore:(overflow|invalid value):RuntimeWarning")
every_width = pytest.mark.parametrize("bits", BITS)
fast_tables = pytest.mark.parametrize("table", ["cpu", "gpu"], indirect=True)
NO, YES = torch.tensor([False]), torch.tensor([True])


def odd_gradient(seed: int) -> torch.Tensor:
    """Returns a block of each kind that a kernel may get wrong, and a part of one."""
    drawn = torch.Generator().manual_seed(seed)
    blocks = torch.randn(13, BLOCK, generator=drawn)
    blocks[1] = 0.0
    blocks[2] = -0.0
    blocks[3] *= 1e-40
    blocks[4] *= 2.0**-80
    blocks[5] *= 2.0**90
    blocks[6] *= (8 * torch.randn(BLOCK, generator=drawn)).exp()
    blocks[7] = blocks[7].sign()
    blocks[8] = (3 * blocks[8]).round() / 2
    blocks[9, 50:] *= 1e-5
    blocks[10] *= torch.rand(BLOCK, generator=drawn) < 0.05
    blocks[11] *= torch.logspace(0, -3, BLOCK)
    return blocks.view(-1)[:-37]


def steps(table, gradients: list[torch.Tensor], bits: int) -> list[torch.Tensor]:
    """Returns all that a worker computes, beside another whose body lies at an odd address."""
    residual, sizes = torch.zeros_like(gradients[0]), torch.zeros_like(gradients[0])
    found = []
    for own, gradient in zip((1, -1, 1), gradients, strict=True):
        u = gradient.clone()
        other = table.encode_gradient(gradient * -0.3, residual * 0, sizes, bits, 1.0)
        bodies = [
            torch.cat([other[:1], other])[1:],
            table.encode_gradient(u, residual, sizes, bits, 0.7),
        ]
        found += [u.clone(), *bodies]
        table.apply_gradients((u, residual, sizes), bodies, bits, own, 1 / 3, NO)
        found += [u, residual.clone(), sizes.clone()]
    return found


def agree(table, gradients: list[torch.Tensor], bits: int) -> None:
    defined = steps(reference, gradients, bits)
    for mine, right in zip(steps(table, gradients, bits), defined, strict=True):
        same(mine, right)


@pytest.mark.quick("cpu-16")
@every_width
@fast_tables
def test_steps_agree(table: Kernels, bits: int) -> None:
    agree(table, [odd_gradient(seed) for seed in range(3)], bits)


@every_width
@pytest.mark.parametrize("n", [1, BLOCK - 1, BLOCK, BLOCK + 1, 70_000])
def test_steps_agree_at_every_length(n: int, bits: int) -> None:
    drawn = torch.Generator().manual_seed(n)
    agree(cpu, list(torch.randn(3, n, generator=drawn) ** 3), bits)


def test_threads_change_no_bit() -> None:
    gradients = list(torch.randn(3, (1 << 20) + 200, generator=torch.Generator().manual_seed(0)))
    before = torch.get_num_threads()
    found = []
    try:
        for threads in (1, 3):
            torch.set_num_threads(threads)
            found.append(steps(cpu, gradients, 4))
    finally:
        torch.set_num_threads(before)
    for alone, shared in zip(*found, strict=True):
        same(alone, shared)


@every_width
def test_a_processor_that_flushes_subnormals_gets_the_same_bits(bits: int) -> None:
    gradients = [odd_gradient(seed) for seed in range(3)]
    defined = steps(reference, gradients, bits)
    torch.set_flush_denormal(True)
    try:
        flushing = steps(cpu, gradients, bits)
    finally:
        torch.set_flush_denormal(False)
    for mine, right in zip(flushing, defined, strict=True):
        same(mine, right)


@every_width
@fast_tables
def test_overflows_are_marked_alike(table: Kernels, bits: int) -> None:
    gradient = odd_gradient(0)
    sizes = gradient.abs()
    gradient[[3, 300, 1000, 1100, -1]] = torch.tensor(
        [torch.nan, torch.inf, -torch.inf, 3e38, 2e30]
    )
    given = torch.zeros_like(sizes), sizes, bits, 1.0
    body = table.encode_gradient(gradient.clone(), *given)
    same(body, reference.encode_gradient(gradient.clone(), *given))
    assert (form.scales_of(body, len(sizes)) == form.OVERFLOW).sum() == 5


@every_width
@fast_tables
@pytest.mark.parametrize("factor", [1e-30, 1e30])
def test_any_codes_with_valid_scales_are_applied_alike(table: Kernels, bits: int, factor) -> None:
    drawn = torch.Generator().manual_seed(bits)
    u = odd_gradient(0)
    bodies = torch.randint(256, (2, form.body_bytes(len(u), bits)), generator=drawn).byte()
    for body in bodies:
        scales = form.scales_of(body, len(u))
        scales.random_(form.LEAST_SCALE, form.MOST_SCALE, generator=drawn)
        scales[:2] = torch.tensor([form.LEAST_SCALE, form.MOST_SCALE])
    mine, defined = ((u.clone(), u * 0, odd_gradient(1).abs()) for _ in range(2))
    table.apply_gradients(mine, list(bodies), bits, 0, factor, NO)
    reference.apply_gradients(defined, list(bodies), bits, 0, factor, NO)
    for vector, right in zip(mine, defined, strict=True):
        same(vector, right)
    assert mine[1].isfinite().all()
    assert mine[2].isfinite().all()


def test_a_skipped_step_leaves_nan_and_the_old_state(table: Kernels) -> None:
    u, residual, sizes = torch.ones(3, 200)
    body = table.encode_gradient(u, residual, sizes, 4, 1.0)
    table.apply_gradients((u, residual, sizes), [body], 4, 0, 1.0, YES)
    assert u.isnan().all()
    assert residual.tolist() == sizes.tolist() == [1.0] * 200


def test_no_kernel_reads_a_short_body_or_vector(table: Kernels) -> None:
    u, residual, sizes = torch.ones(3, 200)
    with pytest.raises(ValueError, match=r"expected \(200,\)"):
        table.encode_gradient(u, residual[:100], sizes, 4, 1.0)
    with pytest.raises(ValueError, match=r"expected \(136,\)"):
        table.apply_gradients((u, residual, sizes), [torch.zeros(135).byte()], 4, 0, 1.0, NO)
