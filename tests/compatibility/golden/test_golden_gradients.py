"""A gradient's body changes only with the protocol. A reader of FORMAT.md decodes it alike."""

from __future__ import annotations

import struct
from pathlib import Path

import pytest
import torch
from torch import Tensor

from tests.compatibility.golden.test_golden_frames import check_golden
from thinwire import kernels
from thinwire.base import host
from thinwire.kernels import reference
from thinwire.kernels.gradient_format import BITS
from thinwire.kernels.gradient_tiles import MeanScaling
from thinwire.sync.reducer.mean import GradientMean

FOLDER = Path(__file__).with_name("gradients")
SHAPES = (300,), (36, 256)
"""A precise vector, and a matrix with tiles of 32 and of 4 blocks."""


def gradient_of(shape: tuple[int, ...], step: int) -> Tensor:
    """Returns elements of several magnitudes, and zeros, made by exact arithmetic alone."""
    n = torch.Size(shape).numel()
    uniform = (reference.words(n, (step, 1)) % 4096 - 2048).float() / 2048
    units = host.floats([1.0] * 60 + [2.0**-3] * 100 + [2.0**-12] * 36 + [0.0] * 30 + [8.0] * 30)
    return (uniform * uniform.abs() * units.repeat(n // 256 + 1)[:n]).view(shape)


def third_step(bits: int) -> tuple[Tensor, list[Tensor]]:
    """Returns the body of the third step, and the gradients that it decodes to."""
    mean = GradientMean([torch.zeros(shape) for shape in SHAPES])
    for step in range(3):
        for p in mean.params:
            p.grad = gradient_of(p.shape, step)
        body = mean.encode(0, bits, 1.0)
        mean.apply(0, [body], bits, 1.0, MeanScaling(1.0))
    return body.tensor, [p.grad for p in mean.params]


@pytest.mark.parametrize("bits", BITS)
@pytest.mark.parametrize("table", ["reference", "cpu"])
def test_a_body_is_what_the_file_holds(table: str, bits: int, rewrite: bool) -> None:
    with kernels.use(table):
        found = bytes(host.bytes_of(third_step(bits)[0]))
    path = FOLDER / f"body_{bits}.bin"
    if rewrite:
        path.write_bytes(found)
    check_golden(found, path)


def float_of(word: int) -> float:
    return struct.unpack("<f", struct.pack("<I", word))[0]


def code_by_the_page(codes: bytes, bits: int, lane: int) -> int:
    if bits == 16:
        return struct.unpack_from("<H", codes, 2 * lane)[0]
    if bits == 3:
        return code_by_the_page(codes, 2, lane) + 4 * code_by_the_page(codes[32:], 1, lane)
    width = 16 * bits
    return (codes[lane % width] >> lane // width * bits) % (1 << bits)


def decoded_by_the_page(
    body: bytes, bits: int, first: int, place: int, shift: int, width: int
) -> list[float]:
    """Decodes the block at a place in the tile whose first block is `first`."""
    scales = len(body) // (16 * bits + 4) * 16 * bits
    (word,) = struct.unpack_from("<H", body, scales + 4 * (first + place))
    knee = {4: 4, 3: 2}.get(width, 1 << width)
    values = []
    for lane in range(128):
        index = (lane >> shift) + 4 * place * (shift == 5)
        (carried,) = struct.unpack_from("<H", body, scales + 4 * (first + index // 4) + 2)
        weight = float_of(0x3F800000 - ((carried >> 4 * (index % 4)) % 16 << 22))
        k = code_by_the_page(body[(first + place) * 16 * bits :], width, lane) - (1 << width - 1)
        level = 2 * k - max(-knee, min(k, knee))
        values.append(float(level * host.float_(weight * float_of(word << 16))))
    return values


@pytest.mark.parametrize("bits", BITS)
def test_the_page_of_the_format_decodes_the_file(bits: int) -> None:
    body = (FOLDER / f"body_{bits}.bin").read_bytes()
    vector, matrix = third_step(bits)[1]
    span = -(-8 // bits)
    blocks = [decoded_by_the_page(body, bits, 0, n * span, 5, max(8, bits)) for n in range(3)]
    found = [value for block in blocks for value in block]
    assert found[:300] == vector.tolist()
    tiles = [tile for rows in matrix.split(32) for tile in rows.split(128, 1)]
    for tile, offset, shift in zip(tiles, (0, 32, 64, 68), (0, 0, 3, 3), strict=True):
        first = 3 * span + offset
        found = [decoded_by_the_page(body, bits, first, n, shift, bits) for n in range(len(tile))]
        assert found == tile.tolist()
