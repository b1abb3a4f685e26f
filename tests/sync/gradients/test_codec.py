"""What the gradient codec promises its callers."""

from __future__ import annotations

import io

import pytest
import torch
from torch import Tensor

from tests.kernels.kernel_cases import same
from thinwire.base.host import CPU
from thinwire.errors import ConfigError, FrameError
from thinwire.sync.gradients.codec import BITS, GradientCodec, encoded_bytes

N = 1000
ERRORS = {16: 4e-5, 8: 0.011, 4: 0.15, 2: 0.45}
"""The most error of a step with normal numbers, relative to their norm."""
every_width = pytest.mark.parametrize("bits", BITS)


def normal(seed: int, n: int = N) -> Tensor:
    return torch.randn(n, generator=torch.Generator().manual_seed(seed))


def step(codec: GradientCodec, gradient: Tensor, bits: int) -> Tensor:
    """Returns what a worker that is alone applies."""
    buffer = gradient.clone()
    codec.apply(buffer, [codec.encode(buffer, bits)], bits, 0)
    return buffer


def error(codec: GradientCodec, gradient: Tensor, bits: int, part: slice = slice(None)) -> float:
    """Takes a step without the earlier steps' residual, and returns its relative error."""
    codec.residual.zero_()
    return float((step(codec, gradient, bits) - gradient)[part].norm() / gradient[part].norm())


def used_codec() -> GradientCodec:
    codec = GradientCodec(N, CPU)
    for seed in range(3):
        step(codec, normal(seed), 4)
    return codec


def state_of(codec: GradientCodec) -> Tensor:
    return torch.cat([codec.residual, codec.sizes])


@every_width
@pytest.mark.parametrize("n", [1, 127, 128, 129, 5000])
def test_a_body_has_the_announced_size_and_passes_the_check(n: int, bits: int) -> None:
    codec = GradientCodec(n, CPU)
    body = codec.encode(normal(0, n), bits)
    assert len(body) == encoded_bytes(n, bits) == -(-n // 128) * (16 * bits + 4)
    codec.check(body, bits)


@every_width
@pytest.mark.parametrize("unit", [1e-15, 1.0, 1e20])
def test_every_step_is_accurate_from_the_first_in_any_unit(bits: int, unit: float) -> None:
    codec = GradientCodec(N, CPU)
    for seed in range(10):
        # The sizes have another unit than u, as with a factor of tokens.
        gradient = normal(seed)
        buffer = gradient.clone()
        codec.residual.zero_()
        codec.apply(buffer, [codec.encode(buffer, bits, unit)], bits, 0, 1 / unit)
        assert (buffer - gradient).norm() < ERRORS[bits] * gradient.norm()


def test_workers_agree_and_lose_nothing_while_the_bits_change() -> None:
    codecs = [GradientCodec(N, CPU) for _ in range(3)]
    missing = torch.zeros(N)
    for number, bits in enumerate(BITS * 3):
        buffers = [normal(3 * number + rank) for rank in range(3)]
        missing += 7 * sum(buffers)
        pairs = list(zip(codecs, buffers, strict=True))
        bodies = [codec.encode(buffer, bits, 7) for codec, buffer in pairs]
        for rank, (codec, buffer) in enumerate(pairs):
            codec.apply(buffer, bodies, bits, rank, 1 / 21)
            same(buffer, buffers[0])
            same(codec.sizes, codecs[0].sizes)
        missing -= 21 * buffers[0]
    torch.testing.assert_close(sum(codec.residual for codec in codecs), missing, atol=1e-4, rtol=0)


def test_a_newcomer_with_the_sizes_follows_and_keeps_its_residual() -> None:
    old, new = used_codec(), GradientCodec(N, CPU)
    new.sizes.copy_(old.sizes)
    new.residual.fill_(3)
    buffer, garbage = normal(9), torch.full((N,), torch.nan)
    body = old.encode(buffer, 4)
    old.apply(buffer, [body], 4, 0)
    new.apply(garbage, [body], 4, None)
    same(garbage, buffer)
    same(new.sizes, old.sizes)
    assert (new.residual == 3).all()


@every_width
def test_zeros_decode_to_zeros(bits: int) -> None:
    codec = used_codec()
    is_kept = normal(99) > -1
    is_kept[300:600] = False
    codec.residual *= is_kept
    for seed in range(5):
        assert not step(codec, normal(seed) * is_kept, bits)[~is_kept].any()


@every_width
def test_the_residual_stays_bounded_under_heavy_tails(bits: int) -> None:
    codec = GradientCodec(N, CPU)
    gradients = [normal(seed) ** 3 * (2 * normal(0)).exp() for seed in range(200)]
    for gradient in gradients:
        step(codec, gradient, bits)
        assert codec.residual.norm() < max(each.norm() for each in gradients[:20])


@pytest.mark.parametrize("bits", [16, 8, 4])
def test_a_small_tensor_is_soon_as_accurate_as_its_large_neighbour(bits: int) -> None:
    codec = GradientCodec(128, CPU)
    units = torch.cat([torch.ones(64), torch.full((64,), 1e-6)])
    errors = [error(codec, normal(seed, 128) * units, bits, slice(64, None)) for seed in range(8)]
    assert max(errors[4:]) < 2 * ERRORS[bits]


@every_width
def test_an_entry_without_a_size_gets_through_and_spares_its_neighbours(bits: int) -> None:
    codec = GradientCodec(128, CPU)
    codec.sizes[1:] = 1
    gradient = normal(0, 128)
    gradient[0] = 1e6
    found = step(codec, gradient, bits)
    assert abs(found[0] / 1e6 - 1) < ERRORS[bits]
    assert (found - gradient)[1:].norm() < ERRORS[bits] * gradient[1:].norm()


def test_sizes_make_the_small_entries_more_accurate() -> None:
    codec = GradientCodec(N, CPU)
    units = torch.tensor([1.0, 0.03]).repeat(N // 2)
    errors = [error(codec, normal(seed) * units, 4, slice(1, None, 2)) for seed in range(50)]
    assert errors[0] > 0.8
    assert errors[-1] < errors[0] / 3


@every_width
def test_a_gradient_that_stops_leaves_no_subnormal_number(bits: int) -> None:
    codec = GradientCodec(N, CPU)
    step(codec, normal(0) * 1e-21, bits)
    for _ in range(300):
        step(codec, torch.full((N,), 1e-42), bits)
        magnitudes = state_of(codec).abs()
        assert not ((magnitudes > 0) & (magnitudes < torch.finfo().tiny)).any()
    assert not state_of(codec).any()


@every_width
@pytest.mark.parametrize("value", [torch.nan, torch.inf, -torch.inf, 3e38])
def test_an_overflow_gives_no_body_and_changes_nothing(bits: int, value: float) -> None:
    codec = used_codec()
    before = state_of(codec)
    gradient = normal(0)
    gradient[-1] = value
    assert codec.encode(gradient, bits) is None
    same(state_of(codec), before)


@pytest.mark.parametrize("scale", [torch.nan, torch.inf, -1.0, -0.0, 1e-35, 1e35])
def test_an_invalid_scale_is_refused_at_any_address(scale: float) -> None:
    codec = used_codec()
    body = codec.encode(normal(0), 4)
    body[-2:] = torch.tensor([scale]).bfloat16().view(torch.uint8)
    for placed in (body, torch.cat([body[:1], body])[1:]):
        with pytest.raises(FrameError, match=r"block 7 .* damaged"):
            codec.check(placed, 4)


def test_a_body_of_another_size_is_refused_before_anything_changes() -> None:
    codec = used_codec()
    before = state_of(codec)
    body = codec.encode(normal(0), 4)
    for wrong in (body[:-1], body[:0], body.char(), codec.encode(normal(0), 8)):
        with pytest.raises(FrameError, match="1000 elements of 4 bits take 544"):
            codec.check(wrong, 4)
        with pytest.raises(FrameError):
            codec.apply(normal(0), [body, wrong], 4, 0)
    same(state_of(codec), before)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda codec: GradientCodec(0, CPU), "entries is 0"),
        (lambda codec: codec.encode(normal(0), 3), "bits is 3; choose one of 16, 8, 4, 2"),
        (lambda codec: codec.encode(normal(0), 4.0), "bits is 4.0"),
        (lambda codec: codec.encode(normal(0), 4, torch.nan), "factor is nan"),
        (lambda codec: codec.encode(normal(0).half(), 4), r"is \(1000,\) torch.float16; copy"),
        (lambda codec: codec.encode(normal(0, 2 * N)[::2], 4), "with gaps"),
        (lambda codec: codec.encode(normal(0).to("meta"), 4), "on meta; move it to cpu"),
        (lambda codec: codec.apply(normal(0), [], 4, None), "bodies is empty"),
        (lambda codec: codec.apply(normal(0), [torch.zeros(544).byte()], 4, 1), "local_index is 1"),
        (lambda codec: codec.load_state_dict({"residual": normal(0)}), "'sizes' is missing"),
        (
            lambda codec: codec.load_state_dict(dict.fromkeys(codec.state_dict(), normal(0))),
            "damaged",
        ),
    ],
)
def test_a_wrong_argument_is_named(call, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        call(GradientCodec(N, CPU))


def test_a_loaded_codec_continues_bit_for_bit() -> None:
    old, new, file = used_codec(), GradientCodec(N, CPU), io.BytesIO()
    torch.save(old.state_dict(), file)
    file.seek(0)
    new.load_state_dict(torch.load(file, weights_only=True))
    same(step(new, normal(9), 4), step(old, normal(9), 4))
