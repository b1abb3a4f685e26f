"""The fast tables encode and apply gradients with the definition's bits, on every odd input."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from thinwire.base import host
from thinwire.kernels import Kernels, cpu, reference
from thinwire.kernels import gradient_format as form
from thinwire.kernels.gradient_format import (
    BITS,
    BLOCK,
    FLOAT_BITS,
    Sections,
    precise_span,
    sections_of,
)
from thinwire.kernels.gradient_tiles import (
    BLOCKS,
    SHIFT,
    START,
    STRIDE,
    MeanScaling,
    PendingGradient,
    Segment,
    Tiling,
)

pytestmark = pytest.mark.filterwarnings("ignore:(overflow|invalid value):RuntimeWarning")
every_width = pytest.mark.parametrize("bits", BITS)
fast_tables = pytest.mark.parametrize("table", ["cpu", "gpu"], indirect=True)


def odd_blocks(seed: int) -> Tensor:
    """Returns a block of each kind that a kernel may get wrong."""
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
    return blocks


def odd_gradients(seed: int) -> list[Tensor]:
    """Returns a vector and matrices with each size of lane group, in all dtypes."""
    odd = odd_blocks(seed)
    normal = torch.randn(51, 192, generator=torch.Generator().manual_seed(seed))
    return [
        odd.view(-1)[:-37].clone(),
        odd.repeat(3, 1),
        odd[4:].bfloat16(),
        (normal * torch.logspace(0, -3, 192)).half(),
        normal[:35, :128].clone(),
        torch.zeros(4, BLOCK),
    ]


def pending_of(
    gradients: list[Tensor], factor: float | Tensor = 0.7, span: int = 1
) -> PendingGradient:
    """The first and the last tensor get `span`."""
    lengths = [each.numel() for each in gradients]
    columns = [each.shape[1] if each.ndim > 1 else 1 for each in gradients]
    segments = [Segment(index, 0, n, columns[index]) for index, n in enumerate(lengths)]
    for index in 0, -1:
        segments[index] = segments[index]._replace(span=span)
    residuals = [torch.zeros(n, dtype=torch.bfloat16) for n in lengths]
    copies = [each.clone() for each in gradients]
    return PendingGradient(Tiling.of(lengths, segments), copies, residuals, factor)


def held(pending: PendingGradient) -> list[Tensor]:
    return [t.clone() for t in (*pending.gradients, *pending.residuals) if t is not None]


def same(found: list[Tensor], defined: list[Tensor]) -> None:
    for index, (mine, right) in enumerate(zip(found, defined, strict=True)):
        assert host.bytes_of(mine) == host.bytes_of(right), index


def steps(table, gradients: list[list[Tensor]], bits: int, span: int = 1) -> list[Tensor]:
    """Returns all that a member, an idle member and an owner compute in three steps."""
    residuals = pending_of(gradients[0]).residuals
    found = []
    for role, tensors in zip(("member", "idle", "owner"), gradients, strict=True):
        pending = pending_of(tensors, span=span)._replace(residuals=residuals)
        other = table.encode_gradient(pending_of(tensors, torch.tensor([-0.3]), span), bits, False)
        at_odd_address = sections_of(torch.cat([other[:1], other])[1:], bits)
        if role == "owner":
            pending = pending._replace(addends=[at_odd_address] * 2)
        body = table.encode_gradient(pending, bits)
        own = sections_of(body, bits)
        bodies = [at_odd_address] if role == "owner" else [at_odd_address, own]
        scaling = MeanScaling(1 / 3, torch.tensor([4.0]) if role == "idle" else 0.5)
        table.apply_gradients(pending, None if role == "idle" else own, bodies, bits, scaling)
        found += [other, body, *held(pending)]
    return found


def agree(table, gradients: list[list[Tensor]], bits: int, span: int = 1) -> None:
    same(steps(table, gradients, bits, span), steps(reference, gradients, bits, span))


def test_the_odd_gradients_have_every_kind_of_tile() -> None:
    assert {*pending_of(odd_gradients(0)).tiling.table[:, SHIFT].tolist()} == {*range(6)}


@pytest.mark.quick("cpu-*", "gpu-3")
@every_width
@fast_tables
def test_steps_agree(table: Kernels, bits: int) -> None:
    agree(table, [odd_gradients(seed) for seed in range(3)], bits)


@pytest.mark.quick("cpu-*", "gpu-3")
@pytest.mark.parametrize("bits", [4, 3, 2])
@fast_tables
def test_steps_with_precise_tiles_agree(table: Kernels, bits: int) -> None:
    gradients = [odd_gradients(seed) for seed in range(3)]
    agree(table, [[each[n] for n in (0, 2, 5)] for each in gradients], bits, precise_span(bits))


@pytest.mark.parametrize("bits", [4, 3, 2])
def test_a_precise_tile_decodes_as_in_a_body_of_8_bits(bits: int) -> None:
    gradients = [odd_gradients(seed)[:1] for seed in range(3)]
    found, right = steps(cpu, gradients, bits, precise_span(bits)), steps(cpu, gradients, 8)
    same(*([each for each in both if each.is_floating_point()] for both in (found, right)))


def test_precise_tiles_of_another_width_are_refused() -> None:
    with pytest.raises(ValueError, match="a span of 2 do not fit a body of 3 bits"):
        cpu.encode_gradient(pending_of([torch.ones(5)], span=2), 3)


@every_width
@pytest.mark.parametrize(
    "shape", [(1,), (127,), (128,), (129,), (0,), (300, 65), (9, 4096)], ids=str
)
def test_steps_agree_at_every_shape(shape: tuple[int, ...], bits: int) -> None:
    drawn = torch.Generator().manual_seed(0)
    agree(cpu, [[each] for each in torch.randn(3, *shape, generator=drawn) ** 3], bits)


@given(st.integers(0, 300), st.integers(1, 700))
def test_tiles_cover_each_block_once_and_keep_lanes_in_their_columns(
    rows: int, columns: int
) -> None:
    tiling = Tiling.of([rows * columns], [Segment(0, 0, rows * columns, columns)])
    starts = []
    for tile in tiling.table.tolist():
        starts += range(tile[START], tile[START] + tile[BLOCKS] * tile[STRIDE], tile[STRIDE])
        if tile[SHIFT] < form.QUARTER_SHIFT:
            assert tile[STRIDE] % columns == 0
            assert 4 * tile[BLOCKS] >= BLOCK >> tile[SHIFT]
    assert sorted(starts) == [*range(0, rows * columns, BLOCK)]


@fast_tables
def test_float_bodies_agree(table: Kernels) -> None:
    def step(table) -> list[Tensor]:
        pending = pending_of(odd_gradients(0))
        for residual, other in zip(pending.residuals, odd_gradients(1), strict=True):
            residual.copy_(other.flatten().roll(BLOCK))
        u, peaks = table.gather_gradient(pending)
        marks = torch.arange(len(peaks), dtype=torch.int32) % 3
        sent, other = Sections.of_floats(0.9 * u, marks), Sections.of_floats(u.flip(0), marks ^ 1)
        table.apply_gradients(pending, sent, [other, sent], FLOAT_BITS, MeanScaling(2.0**-90))
        return [u, peaks, *held(pending)]

    same(step(table), step(reference))


def test_threads_change_no_bit() -> None:
    drawn = torch.Generator().manual_seed(0)
    gradients = [[each] for each in torch.randn(3, 1100, 1000, generator=drawn)]
    before = torch.get_num_threads()
    found = []
    try:
        for threads in (1, 3):
            torch.set_num_threads(threads)
            found.append(steps(cpu, gradients, 4))
    finally:
        torch.set_num_threads(before)
    same(*found)


@every_width
def test_a_processor_that_flushes_subnormals_gets_the_same_bits(bits: int) -> None:
    gradients = [odd_gradients(seed) for seed in range(3)]
    defined = steps(reference, gradients, bits)
    torch.set_flush_denormal(True)
    try:
        flushing = steps(cpu, gradients, bits)
    finally:
        torch.set_flush_denormal(False)
    same(flushing, defined)


@every_width
@fast_tables
def test_overflows_are_marked_alike(table: Kernels, bits: int) -> None:
    pending = pending_of(odd_gradients(0)[:2], 1.0)
    for gradient in pending.gradients:
        values = torch.tensor([torch.nan, torch.inf, -torch.inf, 3e38, 2e30])
        gradient.view(-1)[[3, 300, 1000, 1100, -1]] = values
    body = table.encode_gradient(pending, bits)
    same([body], [reference.encode_gradient(pending, bits)])
    assert (sections_of(body, bits).scales.view(torch.int16)[::2] == form.OVERFLOW).sum() == 10
    assert form.has_overflow(body, pending.tiling.blocks)


@every_width
@fast_tables
@pytest.mark.parametrize("factor", [1e-30, 1e30])
def test_any_codes_with_valid_scales_are_applied_alike(table: Kernels, bits: int, factor) -> None:
    drawn = torch.Generator().manual_seed(bits)
    mine, defined = (pending_of(odd_gradients(0)[:3]) for _ in range(2))
    size = form.body_bytes(BLOCK * mine.tiling.blocks, bits)
    bodies = [sections_of(torch.randint(256, (size,), generator=drawn).byte(), bits) for _ in "ab"]
    for body in bodies:
        scales = body.scales.view(torch.int16)[::2]
        scales.random_(form.LEAST_SCALE, form.MOST_SCALE, generator=drawn)
        scales[:3] = torch.tensor([form.LEAST_SCALE, form.MOST_SCALE, 0])
        scales[::2] |= -0x8000
    table.apply_gradients(mine, bodies[0], bodies, bits, MeanScaling(factor))
    reference.apply_gradients(defined, bodies[0], bodies, bits, MeanScaling(factor))
    same(held(mine), held(defined))
    assert all(residual.isfinite().all() for residual in mine.residuals)


@pytest.mark.parametrize("loss_scale", [1.0, torch.nan])
def test_a_skipped_tensor_gets_no_sum_and_keeps_its_residual(table: Kernels, loss_scale) -> None:
    pending = pending_of([torch.linspace(1, 2, 200).bfloat16()] * 2)
    body = sections_of(table.encode_gradient(pending, 2), 2)
    scaling = MeanScaling(1.0, torch.tensor([loss_scale]), torch.tensor([True, False]))
    table.apply_gradients(pending, body, [body], 2, scaling)
    skipped = torch.zeros(200).bfloat16() * loss_scale
    torch.testing.assert_close(pending.gradients[0], skipped, equal_nan=True)
    assert [bool(residual.any()) for residual in pending.residuals] == [False, True]


def test_a_tensor_without_a_gradient_sends_zeros_and_keeps_its_residual(table: Kernels) -> None:
    pending = pending_of([torch.ones(200)])
    other = sections_of(table.encode_gradient(pending, 4), 4)
    pending = pending._replace(gradients=[None])
    pending.residuals[0].fill_(3)
    assert not sections_of(table.encode_gradient(pending, 4), 4).scales.any()
    table.apply_gradients(pending, other, [other], 4, MeanScaling(1.0))
    assert (pending.residuals[0] == 3).all()


def test_no_kernel_reads_a_short_body_or_tensor(table: Kernels) -> None:
    pending = pending_of([torch.ones(200)])
    with pytest.raises(ValueError, match="expected 200 contiguous"):
        table.encode_gradient(pending._replace(residuals=[pending.residuals[0][:100]]), 4)
    with pytest.raises(ValueError, match="expected 200 contiguous"):
        table.gather_gradient(pending._replace(gradients=[torch.ones(400)[::2]]))
    short = sections_of(torch.zeros(135).byte(), 4)
    with pytest.raises(ValueError, match="expected 128 contiguous"):
        table.apply_gradients(pending, None, [short], 4, MeanScaling(1.0))


def test_no_kernel_writes_beyond_a_tensor(table: Kernels) -> None:
    gradient, residual = torch.linspace(1, 2, 256), torch.ones(256).bfloat16()
    pending = pending_of([gradient[:130]])._replace(
        gradients=[gradient[:130]], residuals=[residual[:130]]
    )
    body = sections_of(table.encode_gradient(pending, 2), 2)
    table.apply_gradients(pending, body, [body], 2, MeanScaling(1.0))
    assert gradient[130:].equal(torch.linspace(1, 2, 256)[130:])
    assert (residual[130:] == 1).all()
