"""The fast table agrees with the definition bit for bit, on every layout and every odd input."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from tests.kernels.comparisons import COMPARISONS, Compared, rotations
from tests.kernels.kernel_cases import CASES, KEY, SIZES, same
from thinwire.kernels import cpu, reference


@pytest.mark.in_ci("*-ragged_with_empty")
@pytest.mark.quick("*-normal-7-*", "*-1000-ragged_with_empty")
@pytest.mark.parametrize(("v", "starts"), CASES)
@pytest.mark.parametrize("comparison", [*COMPARISONS, rotations])
def test_operations_agree(comparison, v: torch.Tensor, starts: torch.Tensor) -> None:
    comparison(Compared(cpu), v, starts)


@pytest.mark.parametrize("divide", [lambda *_: -1, lambda *given: reference.divide(*given) + 1])
def test_another_vector_or_result_would_be_noticed(divide) -> None:
    with pytest.raises(AssertionError):
        Compared(SimpleNamespace(divide=divide))("divide", [torch.ones(2)], 3, torch.tensor([0, 2]))


@pytest.mark.parametrize("n", SIZES)
def test_words_agree(n: int) -> None:
    same(cpu.words(n, KEY), reference.words(n, KEY))


@pytest.mark.quick("*-4096", "*-65536")
@pytest.mark.parametrize("n", [4095, 4096, 65535, 65536, 200_000])
@pytest.mark.parametrize("distinct", [1, 2, 300, 1 << 30])
def test_selections_agree_for_every_size_of_histogram(n: int, distinct: int) -> None:
    drawn = torch.randint(0, distinct, (n,), generator=torch.Generator().manual_seed(n))
    v = (drawn * 3).to(torch.int32).view(torch.float32).nan_to_num(0.5)
    starts = torch.tensor([0, n])
    for k in (1, n // 100, n // 2, n - 1):
        counts = torch.tensor([k])
        same(cpu.topk(v, starts, counts), reference.topk(v, starts, counts))
        same(cpu.randk(starts, counts, KEY), reference.randk(starts, counts, KEY))


def test_decoding_agrees_for_any_scales_a_frame_may_hold() -> None:
    drawn = torch.Generator().manual_seed(9)
    starts = torch.tensor([0, 100, 5000])
    for width in (1, 2, 3, 4, 8, 16):
        packed = reference.pack(
            torch.randint(0, 1 << width, (5000,), generator=drawn, dtype=torch.int32), width
        )
        for low in (-3.0, 0.0, -0.0, 0.1, -3.4e38):
            for step in (1.0, -1.0, 0.0, -0.0, 0.1, 1e-45, 3.4e38):
                lows = torch.tensor([low, -7 * step], dtype=torch.float64)
                steps = torch.tensor([step, step], dtype=torch.float64)
                same(
                    cpu.decode(packed, width, starts, lows, steps),
                    reference.decode(packed, width, starts, lows, steps),
                )


@pytest.mark.quick("*-1", "*-2", "*-4", "*-15")
@pytest.mark.parametrize("width", range(1, 17))
@pytest.mark.parametrize("n", [*range(10), 1000, 4096, 5003, 8192])
def test_packing_agrees(n: int, width: int) -> None:
    drawn = torch.Generator().manual_seed(n)
    codes = torch.randint(0, 1 << width, (n,), generator=drawn, dtype=torch.int32)
    data = reference.pack(codes, width)
    same(cpu.pack(codes, width), data)
    same(cpu.pack(codes | -(1 << width), width), data)
    same(reference.unpack(data, n, width), codes)
    same(cpu.unpack(data, n, width), codes)


def test_packing_reads_bytes_at_any_offset() -> None:
    codes = torch.arange(100, dtype=torch.int32)
    for width in (7, 8, 16):
        data = torch.cat([torch.zeros(3, dtype=torch.uint8), reference.pack(codes, width)])
        same(cpu.unpack(data[3:], 100, width), codes)


def test_strided_inputs_give_the_same_bits_as_contiguous_ones() -> None:
    v = torch.randn(2000, generator=torch.Generator().manual_seed(3))
    starts, counts = torch.tensor([0, 1000]), torch.tensor([50])
    same(cpu.topk(v[::2], starts, counts), reference.topk(v[::2].clone(), starts, counts))


def test_cuts_made_without_gradients_in_mind_serve_with_others() -> None:
    with torch.inference_mode():
        starts = torch.tensor([0, 2, 4])
    v, counts = torch.tensor([1.0, -2.0, 4.0, 3.0]), torch.tensor([1, 1])
    for table in (cpu, reference):
        assert table.topk(v, starts, counts).tolist() == [1, 2]
        assert table.topk(v, starts.clone(), counts).tolist() == [1, 2]
