"""A gradient's body, and the sizes that decode it, never change. A reader of FORMAT.md agrees."""

from __future__ import annotations

import struct
from pathlib import Path

import pytest
from torch import Tensor

from tests.compatibility.golden.test_golden_frames import check_golden
from thinwire import kernels
from thinwire.base import host
from thinwire.kernels import reference
from thinwire.sync.gradients.codec import BITS, GradientCodec

FOLDER = Path(__file__).with_name("gradients")
N = 300


def gradient_of(step: int) -> Tensor:
    """Returns entries of three magnitudes, and zeros, made by exact arithmetic alone."""
    uniform = (reference.words(N, (step, 1)) % 4096 - 2048).float() / 2048
    units = host.floats([1.0] * 60 + [2.0**-3] * 100 + [2.0**-12] * 80 + [0.0] * 30 + [8.0] * 30)
    return uniform * uniform.abs() * units


def third_step(bits: int) -> tuple[Tensor, Tensor, Tensor]:
    """Returns the sizes before the third step, its body, and what that decodes to."""
    codec = GradientCodec(N, host.CPU)
    for step in range(3):
        sizes = codec.sizes.clone()
        gradient = gradient_of(step)
        body = codec.encode(gradient, bits)
        codec.apply(gradient, [body], bits, 0)
    return sizes, body, gradient


@pytest.mark.parametrize("bits", BITS)
@pytest.mark.parametrize("table", ["reference", "cpu"])
def test_a_body_and_its_sizes_are_what_the_file_holds(table: str, bits: int, rewrite: bool) -> None:
    with kernels.use(table):
        sizes, body, _ = third_step(bits)
    found = bytes(host.bytes_of(sizes)) + bytes(host.bytes_of(body))
    path = FOLDER / f"sizes_and_body_{bits}.bin"
    if rewrite:
        path.write_bytes(found)
    check_golden(found, path)


def float_of(word: int) -> float:
    return struct.unpack("<f", struct.pack("<I", word))[0]


def decoded_by_the_page(keys: list[int], body: bytes, bits: int, entry: int) -> float:
    block, j = divmod(entry, 128)
    own = keys[128 * block : 128 * block + 128]
    below = max(own) - own[j]
    limit = 2 << 23 if max(own) - min(own) < 6 << 23 else 6 << 23
    weight = float_of(0x3F800000 - min(below, 6 << 23) // 2)
    word = struct.unpack_from("<2H", body, len(keys) * bits // 8 + 4 * block)[below >= limit]
    if bits == 16:
        (code,) = struct.unpack_from("<H", body, 2 * entry)
    else:
        width = 16 * bits
        code = (body[block * width + j % width] >> j // width * bits) % (1 << bits)
    level = code - (1 << bits) if code >> bits - 1 else code
    if bits == 4:
        level = 2 * level - max(-4, min(level, 4))
    if bits == 2:
        level = (16 if code & 1 else word & 15) * (-1 if code & 2 else 1)
        word &= ~15
    return float(level * host.float_(weight * float_of(word << 16)))


@pytest.mark.parametrize("bits", BITS)
def test_the_page_of_the_format_decodes_the_file(bits: int) -> None:
    held = (FOLDER / f"sizes_and_body_{bits}.bin").read_bytes()
    keys = [*struct.unpack_from(f"<{N}I", held), *[0] * (-N % 128)]
    found = [decoded_by_the_page(keys, held[4 * N :], bits, entry) for entry in range(N)]
    assert found == third_step(bits)[2].tolist()
