"""Pending updates: formed nowhere, and the same bits as if it had been."""

from __future__ import annotations

import pytest
import torch

from tests.kernels.kernel_cases import same
from thinwire.kernels import PendingUpdate, cpu, reference

SIZES = [(0,), (5, 0, 7), (5000, 3, 9000), (70_000,)]
DTYPES = [torch.float32, torch.bfloat16, torch.float16]


def pending(
    sizes: tuple[int, ...], dtype: torch.dtype, scale: float, decay: float | None
) -> PendingUpdate:
    g = torch.Generator().manual_seed(sum(sizes))
    anchor = torch.randn(sum(sizes), generator=g) * scale
    params = [p + 0.01 * scale * torch.randn(p.shape, generator=g) for p in anchor.split(sizes)]
    residual = torch.randn(len(anchor), generator=g) * 0.01 * scale
    held = tuple(p.to(dtype) for p in params)
    return PendingUpdate(anchor, held, None if decay is None else residual, decay or 1.0)


def kept(sizes: tuple[int, ...]) -> tuple[torch.Tensor, torch.Tensor]:
    counts = [n // 50 if n > 60 else n // 2 for n in sizes]
    return torch.tensor([0, *sizes]).cumsum(0), torch.tensor(counts)


@pytest.mark.exhaustive
@pytest.mark.parametrize("decay", [None, 1.0, 0.95])
@pytest.mark.parametrize("scale", [1.0, 1e-6, 1e4, 1e-40])
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("sizes", SIZES, ids=str)
def test_what_is_pending_agrees(
    sizes: tuple[int, ...], dtype: torch.dtype, scale: float, decay: float | None
) -> None:
    source = pending(sizes, dtype, scale, decay)
    same(cpu.materialize(source), reference.materialize(source))
    index, values = cpu.topk_pending(source, *kept(sizes))
    defined = reference.topk_pending(source, *kept(sizes))
    same(index, defined[0])
    same(values, defined[1])
    if decay is not None:
        settled = [pending(sizes, dtype, scale, decay) for _ in range(2)]
        cpu.update_residual(settled[0])
        reference.update_residual(settled[1])
        same(settled[0].residual, settled[1].residual)


def test_every_float16_is_widened_as_torch_does() -> None:
    halves = torch.arange(65536, dtype=torch.int32).to(torch.int16).view(torch.float16)
    halves = halves[halves.isfinite()]
    source = PendingUpdate(torch.zeros(len(halves)), (halves,))
    same(cpu.materialize(source), reference.materialize(source))


@pytest.mark.parametrize("dtype", DTYPES[1:], ids=str)
def test_float32_is_narrowed_as_torch_does(dtype: torch.dtype) -> None:
    g = torch.Generator().manual_seed(3)
    drawn = torch.randint(0, 2**31 - 1, (200_000,), dtype=torch.int32, generator=g)
    ties = torch.arange(0, 2**31 - 1, 1 << 12, dtype=torch.int64).to(torch.int32)
    x = torch.cat([drawn, ties]).view(torch.float32)
    x = x[x.isfinite() & (x.abs() < 60000)]
    source = PendingUpdate(x, (torch.zeros(len(x), dtype=dtype),))
    same(cpu.materialize(source), reference.materialize(source))


def test_a_tensor_that_is_not_contiguous_is_read_all_the_same() -> None:
    p = torch.arange(12.0).view(3, 4).t()
    source = PendingUpdate(torch.zeros(12), (p,))
    assert cpu.materialize(source).tolist() == (-p.reshape(-1)).tolist()


@pytest.mark.parametrize("table", [cpu, reference], ids=["cpu", "reference"])
def test_what_does_not_fit_together_is_refused(table: object) -> None:
    a = torch.zeros(4)
    for source, says in (
        (PendingUpdate(a, (torch.zeros(3),)), "3 entries, not 4"),
        (PendingUpdate(a, (torch.zeros(4),), torch.zeros(3)), "one length"),
        (PendingUpdate(a.double(), (torch.zeros(4),)), "float32"),
        (PendingUpdate(a, (torch.zeros(4).double(),)), "float32, bfloat16 or float16"),
        (PendingUpdate(torch.zeros(8)[::2], (torch.zeros(4),)), "contiguous"),
    ):
        with pytest.raises(ValueError, match=says):
            table.materialize(source)
