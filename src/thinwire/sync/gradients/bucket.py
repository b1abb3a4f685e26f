"""Dense and low-rank codecs for one bucket. The reducer and the DDP hook use them interchangeably.

    encode       u = factor * gradient + residual, and u's body
    apply        the mean of the bodies replaces u, and the own body's error becomes the residual
    encode_sum   an owner adds the other machines' bodies to its shard of u, and encodes the sum
    keep_error   the residual becomes u - decode(body)

A *body* is an encoded bucket, and an *owner* is the machine that sums one shard of it.
A low-rank body is an ordinary body of `FACTOR_BITS` bits, for a shorter vector: the bucket's
rounded tensors, and then the numbers of its tiles. So both kinds are packed and checked alike.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.base import host
from thinwire.kernels.gradient_format import BLOCK, sections_of
from thinwire.sync.gradients.codec import GradientCodec
from thinwire.sync.gradients.layout import BucketLayout
from thinwire.sync.gradients.tiles import FactoredTiles, TableRows
from thinwire.sync.gradients.widths import FACTOR_BITS


class DenseBucket:
    """Rounds each element of a bucket by itself. See `GradientCodec` for the methods.

    Args:
        u: (entries,) float32, the bucket's buffer, of whole blocks.
        codec: holds the residual and the sizes of those elements.
        bits: the number of bits per element.

    Attributes:
        blocks: the number of blocks in a body.
    """

    def __init__(self, u: Tensor, codec: GradientCodec, bits: int) -> None:
        self.u = u
        self.codec = codec
        self.bits = bits
        self.blocks = len(u) // BLOCK

    def shard(self, blocks: range) -> DenseBucket:
        """Returns a codec for a range of a body's blocks, which shares this codec's state."""
        entries = slice(BLOCK * blocks.start, BLOCK * blocks.stop)
        return DenseBucket(self.u[entries], self.codec.part(entries), self.bits)

    def encode(self, factor: float) -> Tensor:
        return self.codec.encode_marked(self.u, self.bits, factor)

    def load_residual(self) -> None:
        """Sets u to the residual, on an owner whose own gradient does not count."""
        self.u.copy_(self.codec.residual)

    def encode_sum(self, bodies: Sequence[Tensor]) -> Tensor:
        return self.codec.encode_sum(self.u, bodies, self.bits)

    def keep_error(self, body: Tensor, skip: Tensor | None = None) -> None:
        self.codec.keep_error(self.u, body, self.bits, skip)

    def apply(
        self,
        bodies: Sequence[Tensor],
        local_index: int | None,
        factor: float,
        skip: Tensor | None = None,
    ) -> None:
        self.codec.apply(self.u, bodies, self.bits, local_index, factor, skip=skip)


class LowRankBucket:
    """Sends a bucket's matrices as low-rank factors. It has the methods of `DenseBucket`.

    An instance serves one step. It keeps no state besides the codec's, so a training may change its
    width in any step.

    Args:
        u, codec: as for `DenseBucket`.
        layout: describes how each tensor is sent.
        step: seeds the power iterations.
    """

    bits = FACTOR_BITS

    def __init__(self, u: Tensor, codec: GradientCodec, layout: BucketLayout, step: int) -> None:
        self.u = u
        self.codec = codec
        self.blocks = layout.blocks
        self._layout = layout
        self._step = step
        self._dense = DenseBucket(u, codec, FACTOR_BITS).shard(layout.dense)
        self._tiles = [
            (TableRows if stack.shape.is_table else FactoredTiles)(stack, codec.sizes)
            for stack in layout.stacks
        ]
        self._shards: dict[range, LowRankBucket] = {}

    def shard(self, blocks: range) -> LowRankBucket:
        """Returns the codec of the blocks between two cuts. Only a whole bucket can `apply`."""
        if blocks not in self._shards:
            layout = self._layout.shard(blocks)
            self._shards[blocks] = LowRankBucket(self.u, self.codec, layout, self._step)
        return self._shards[blocks]

    def encode(self, factor: float) -> Tensor:
        dense_body = self._dense.encode(factor) if self._dense.blocks else None
        u, residual = self._after_dense(self.u), self._after_dense(self.codec.residual)
        torch.add(residual, u, alpha=factor, out=u)
        return self._append_tiles(dense_body)

    def load_residual(self) -> None:
        self._dense.load_residual()
        for stack in self._layout.stacks:
            stack.view(self.u).copy_(stack.view(self.codec.residual))

    def encode_sum(self, bodies: Sequence[Tensor]) -> Tensor:
        dense_body = None
        if self._dense.blocks:
            dense_body = self._dense.encode_sum([self._dense_part(body) for body in bodies])
        with self._in_float32():
            # One at a time, since each machine has kept the error of its own rounding.
            for body in bodies:
                for tiles, decoded in self._decode([body]):
                    tiles.add(decoded, self.u, 1)
        return self._append_tiles(dense_body)

    def keep_error(self, body: Tensor, skip: Tensor | None = None) -> None:
        if self._dense.blocks:
            self._dense.keep_error(self._dense_part(body), skip)
        with self._in_float32():
            for tiles, decoded in self._decode([body]):
                self._keep_tile_error(tiles, decoded, skip)

    def apply(
        self,
        bodies: Sequence[Tensor],
        local_index: int | None,
        factor: float,
        skip: Tensor | None = None,
    ) -> None:
        if self._dense.blocks:
            self._dense.apply(
                [self._dense_part(body) for body in bodies], local_index, factor, skip
            )
        with self._in_float32():
            decoded_stacks = self._decode(bodies)
            for tiles, decoded in decoded_stacks if local_index is not None else ():
                self._keep_tile_error(tiles, decoded[:, local_index:][:, :1], skip)
            total = self._after_dense(self.u)
            if self._has_gaps():
                total.zero_()  # A skipped step has left NaN there.
            for tiles, decoded in decoded_stacks:
                tiles.write(decoded, self.u)
        if len(total):
            self.codec.part(slice(len(self._dense.u), None)).apply_decoded(total, factor, skip)

    def _keep_tile_error(
        self, tiles: FactoredTiles | TableRows, decoded: Tensor, skip: Tensor | None
    ) -> None:
        tiles.add(decoded, self.u, -1)
        error = tiles.stack.view(self.u)
        residual = tiles.stack.view(self.codec.residual)
        if skip is None:
            residual.copy_(error)
        else:
            torch.where(skip, residual, error, out=residual)

    def _append_tiles(self, dense_body: Tensor | None) -> Tensor:
        """Encodes the tiles, and appends them to the body of the rounded tensors."""
        if not self._tiles:
            assert dense_body is not None
            return dense_body
        numbers = self._zeros()
        random = torch.Generator(self.u.device).manual_seed(self._step)
        with self._in_float32():
            for tiles, stack_numbers in zip(
                self._tiles, self._by_stack(numbers[None]), strict=True
            ):
                tiles.encode(self.u, stack_numbers[:, 0], random)
        body = self._quantize(numbers)
        if dense_body is None:
            return body
        dense_codes, dense_scales = sections_of(dense_body, FACTOR_BITS)
        codes, scales = sections_of(body, FACTOR_BITS)
        return torch.cat([dense_codes, codes, dense_scales, scales])

    def _decode(self, bodies: Sequence[Tensor]) -> list[tuple[FactoredTiles | TableRows, Tensor]]:
        """Returns each stack, paired with its decoded numbers from all bodies."""
        if not self._tiles:
            return []
        blocks = range(self._dense.blocks, self.blocks)
        numbers = host.empty(len(bodies) * BLOCK * len(blocks), device=self.u.device)
        numbers = numbers.view(len(bodies), -1)
        for body, row in zip(bodies, numbers, strict=True):
            self._dequantize(torch.cat(sections_of(body, FACTOR_BITS, blocks)), row)
        stacks = zip(self._tiles, self._by_stack(numbers), strict=True)
        return [(tiles, tiles.decode(stack_numbers)) for tiles, stack_numbers in stacks]

    def _quantize(self, numbers: Tensor) -> Tensor:
        zeros = self._zeros()
        encode = kernels.active(self.u.device).encode_gradient
        return encode(numbers, zeros, zeros, FACTOR_BITS, 1.0)

    def _dequantize(self, body: Tensor, numbers: Tensor) -> None:
        zeros = self._zeros()  # The call overwrites them.
        apply = kernels.active(self.u.device).apply_gradients
        apply((numbers, zeros, zeros), [body], FACTOR_BITS, -1, 1.0, self.codec.never)

    def _by_stack(self, numbers: Tensor) -> list[Tensor]:
        """Splits (machines, all numbers) into a (tiles, machines, tile_numbers) view per stack."""
        stacks = self._layout.stacks
        parts = torch.split(numbers, [BLOCK * stack.blocks for stack in stacks], 1)
        return [
            part.view(len(numbers), stack.tiles, -1).transpose(0, 1)[:, :, : stack.tile_numbers]
            for part, stack in zip(parts, stacks, strict=True)
        ]

    def _dense_part(self, body: Tensor) -> Tensor:
        return torch.cat(sections_of(body, FACTOR_BITS, range(self._dense.blocks)))

    def _after_dense(self, vector: Tensor) -> Tensor:
        return vector[len(self._dense.u) :]

    def _has_gaps(self) -> bool:
        in_tiles = sum(stack.tiles * stack.shape.entries for stack in self._layout.stacks)
        return len(self._dense.u) + in_tiles < len(self.u)

    def _zeros(self) -> Tensor:
        """Returns a zero for each number of the tiles. Used as sizes, they give equal weights."""
        return host.zeros(BLOCK * (self.blocks - self._dense.blocks), self.u.device)

    def _in_float32(self) -> torch.autocast:
        """Disables autocast, which may surround a backward pass and would round the products."""
        return torch.autocast(self.u.device.type, enabled=False)


BucketCodec = DenseBucket | LowRankBucket
