"""The dense and the low-rank codec of a bucket. The reducer and the DDP hook use them alike.

    encode       the body of u = factor * gradient + residual; nothing changes
    encode_sum   an owner adds the other machines' bodies to its shard of u, and encodes the sum
    apply        gradient = the scaled sum of all bodies;  residual = u - decode(own body)
    apply_sum    the same, given the owners' sums

A *body* is an encoded bucket, and an *owner* is the machine that sums one shard of it. A body can
be decoded by itself. `apply` computes u a second time, so gradients must stay as they are until
then. Since nothing changes earlier, an exchange can be abandoned, and each step can have another
*width* (bits per element). `kernels/reference/gradients.py` defines the rounding.

A body consists of *blocks* of `BLOCK` numbers with one scale; `Sections` holds their codes and
scales. A `Tiling` lists the groups of blocks that kernels encode together. A *low-rank tile* is
something else: a matrix, or some of its rows. A `Stack` is several such tiles of one shape.

A low-rank body is an ordinary body of `FACTOR_BITS` bits: the bucket's rounded tensors, and then
the numbers of its low-rank tiles. So both kinds are packed and checked alike.

Source: Qsparse-local-SGD (arXiv 1906.02367) with H = 1.
Differs: it compresses gradients before the optimizer, and scales their rows and columns.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import NamedTuple

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.base import host
from thinwire.base.graphs import GraphCache, Workspace
from thinwire.kernels.gradient_format import (
    BLOCK,
    FLOAT_BITS,
    Sections,
    blocks_of,
    body_bytes,
    precise_span,
    sections_of,
)
from thinwire.kernels.gradient_tiles import (
    Gathered,
    MeanScaling,
    PendingGradient,
    Segment,
    Tiling,
)
from thinwire.sync.gradients.bucket import Bucket, BucketGradient
from thinwire.sync.gradients.layout import BucketLayout, Budget, Stack
from thinwire.sync.gradients.scales import MIN_UNBIASED_BITS
from thinwire.sync.gradients.tiles import (
    MatrixCopy,
    add_tiles,
    compressors_of,
    encode_tiles,
    write_sums,
    write_tiles,
)
from thinwire.sync.gradients.widths import FACTOR_BITS

MAX_CACHED_PARTS = 8
"""A codec keeps the tiles of this many shards. It needs three as long as the owners stay."""


class Contributed(NamedTuple):
    """What one machine has contributed to the owners' sums of a bucket.

    Args:
        body: its own body; None if its gradient does not count, and has been set to zeros.
        owned: the blocks of the body that it has summed.
        addends: the other machines' bodies of those blocks.
    """

    body: Sections | None
    owned: range
    addends: Sequence[Sections]


class DecodedBody(NamedTuple):
    """A low-rank body's rounded tensors, and its matrices in float32; None if it has none."""

    dense: Sections
    matrices: MatrixCopy | None


def dense_tiling(bucket: Bucket, bits: int, pieces: int | None = None) -> Tiling:
    """Returns the tiles of a bucket's first pieces, by default of all, in a body of `bits`."""
    shapes = [piece.shape for piece in bucket.pieces]
    segments = (
        Segment(index, 0, shape.entries, shape.columns if shape.rows > 1 else 1, shape.span(bits))
        for index, shape in enumerate(shapes[:pieces])
    )
    return Tiling.of([shape.entries for shape in shapes], segments)


class DenseCodec:
    """Rounds each element of a bucket by itself.

    Args:
        bucket: holds the residuals.
        tiling: the tiles that are encoded, in the order of the body.
        bits: the number of bits per element.

    Attributes:
        blocks: the number of blocks in a body.
        cuts: the blocks at which a body can be divided among owners, with both its ends.
    """

    def __init__(self, bucket: Bucket, tiling: Tiling, bits: int) -> None:
        self.bits = bits
        self.blocks = tiling.blocks
        self.cuts = tiling.cuts
        self._bucket = bucket
        self._tiling = tiling
        self._part = lru_cache(MAX_CACHED_PARTS)(tiling.part)

    def encode(self, gradient: BucketGradient, step: int, owned: range = range(0)) -> Tensor:
        """Returns the body of u, in which an overflow is marked.

        Args:
            gradient: the bucket's gradient.
            step: seeds random numbers.
            owned: the blocks that this machine sums. It never sends them, so they may be zeros.
        """
        pending = _pending(self._bucket, self._tiling, gradient)
        return _encode(self._bucket, pending, self.bits)

    def encode_sum(
        self, gradient: BucketGradient, step: int, blocks: range, addends: Sequence[Sections]
    ) -> Tensor:
        """Returns the body of the sum of some blocks of u and of other machines' bodies."""
        pending = _pending(self._bucket, self._part(blocks), gradient, addends)
        return _encode(self._bucket, pending, self.bits)

    def apply(
        self,
        gradient: BucketGradient,
        bodies: Sequence[Sections],
        local_index: int | None,
        scaling: MeanScaling,
    ) -> None:
        """Overwrites the gradient with the scaled sum of the bodies, and updates the residuals.

        Args:
            gradient: as it was encoded. A piece without a gradient keeps its residual.
            bodies: in the same order on all machines.
            local_index: the index of this machine's body; if None, no residual changes.
            scaling: turns the sum into the mean.
        """
        sent = None if local_index is None else bodies[local_index]
        pending = _pending(self._bucket, self._tiling, gradient)
        apply = kernels.for_gradients(self._bucket.device).apply_gradients
        apply(pending, sent, bodies, self.bits, scaling)

    def apply_sum(
        self, gradient: BucketGradient, total: Sections, own: Contributed, scaling: MeanScaling
    ) -> None:
        """Like `apply`, given the sums of all owners. The residuals keep both roundings' errors."""
        apply = kernels.for_gradients(self._bucket.device).apply_gradients
        # The shards before and after this machine's. There it has sent only its own body.
        for blocks in range(own.owned.start), range(own.owned.stop, self.blocks):
            if blocks:
                pending = _pending(self._bucket, self._part(blocks), gradient)
                sent = None if own.body is None else own.body.part(self.bits, blocks)
                apply(pending, sent, [total.part(self.bits, blocks)], self.bits, scaling)
        # In its own shard, it has sent the sum, so the error is u + addends - that sum.
        if own.owned:
            pending = _pending(self._bucket, self._part(own.owned), gradient, own.addends)
            sent = total.part(self.bits, own.owned)
            apply(pending, sent, [sent], self.bits, scaling)


class LowRankCodec:
    """Sends a bucket's matrices as low-rank factors. See `DenseCodec` for the methods.

    A call needs a float32 copy of the matrices for each body. On a GPU, those copies stay in the
    workspace, and the operations on them are replayed from CUDA graphs.

    Args:
        bucket: holds the residuals.
        budget: decides how each tensor is sent.
        workspace: on the bucket's device. The codecs of all buckets should share one.
    """

    bits = FACTOR_BITS

    def __init__(self, bucket: Bucket, budget: Budget, workspace: Workspace) -> None:
        shapes = [piece.shape for piece in bucket.pieces]
        # The pieces that are rounded element by element come first in a bucket.
        rounded = sum(map(budget.is_dense, shapes))
        self._bucket = bucket
        self._workspace = workspace
        self._graphs = GraphCache(bucket.device)
        self._layout = BucketLayout.of(shapes, budget)
        self._dense = DenseCodec(bucket, dense_tiling(bucket, FACTOR_BITS, rounded), FACTOR_BITS)
        segments = [Segment(index, 0, shape.entries) for index, shape in enumerate(shapes)]
        self._matrices = Tiling.of([shape.entries for shape in shapes], segments[rounded:])
        self._window = lru_cache(MAX_CACHED_PARTS)(self._matrices.around)
        self._numbers = lru_cache(MAX_CACHED_PARTS)(_tiling_of_numbers)
        self._compressors = lru_cache(MAX_CACHED_PARTS)(
            partial(compressors_of, device=bucket.device)
        )
        self.blocks = self._layout.blocks
        self.cuts = [*self._dense.cuts, *self._layout.tile_ends()]

    def encode(self, gradient: BucketGradient, step: int, owned: range = range(0)) -> Tensor:
        if not owned:
            return self.encode_sum(gradient, step, range(self.blocks), ())
        size = body_bytes(BLOCK * len(owned), FACTOR_BITS)
        bodies = [host.empty(size, torch.uint8, self._bucket.device).zero_()]
        if owned.start:
            bodies.insert(0, self.encode_sum(gradient, step, range(owned.start), ()))
        if owned.stop < self.blocks:
            bodies.append(self.encode_sum(gradient, step, range(owned.stop, self.blocks), ()))
        return _joined(bodies)

    def encode_sum(
        self, gradient: BucketGradient, step: int, blocks: range, addends: Sequence[Sections]
    ) -> Tensor:
        shard = self._layout.shard(blocks)
        dense_addends, tile_addends = self._split(addends, len(shard.dense))
        bodies = []
        if shard.dense:
            bodies.append(self._dense.encode_sum(gradient, step, shard.dense, dense_addends))
        if shard.stacks:
            bodies.append(self._encode_tiles(gradient, step, shard.stacks, tile_addends))
        return _joined(bodies)

    def apply(
        self,
        gradient: BucketGradient,
        bodies: Sequence[Sections],
        local_index: int | None,
        scaling: MeanScaling,
    ) -> None:
        self.apply_decoded(gradient, self.decode(bodies), local_index, scaling)

    @property
    def decoded_entries(self) -> int:
        """The number of float32 elements that a decoded body takes."""
        return BLOCK * self._matrices.blocks

    def decode(self, bodies: Sequence[Sections], out: Tensor | None = None) -> list[DecodedBody]:
        """Multiplies the bodies' factors. That is most of the work of `apply`, and changes nothing.

        Args:
            bodies: the bodies of some machines.
            out: (bodies, decoded_entries) float32 for the matrices. On a GPU, the results are valid
                only until the workspace is used again.
        """
        dense, tiles = self._split(bodies, self._dense.blocks)
        if not (bodies and self._layout.stacks):
            return [DecodedBody(each, None) for each in dense]
        copies = [
            self._new_matrices(n, None if out is None else out[n]) for n in range(len(bodies))
        ]
        self._run(write_tiles, self._layout.stacks, self._read(tiles, self._layout.stacks), copies)
        return [DecodedBody(*pair) for pair in zip(dense, copies, strict=True)]

    def apply_decoded(
        self,
        gradient: BucketGradient,
        bodies: Sequence[DecodedBody],
        local_index: int | None,
        scaling: MeanScaling,
    ) -> None:
        """Like `apply`, given the results of `decode`."""
        if self._dense.blocks:
            self._dense.apply(gradient, [body.dense for body in bodies], local_index, scaling)
        if self._layout.stacks:
            matrices = [body.matrices for body in bodies if body.matrices is not None]
            sent = None if local_index is None else matrices[local_index]
            self._apply_matrices(gradient, sent, matrices, scaling)

    def apply_sum(
        self, gradient: BucketGradient, total: Sections, own: Contributed, scaling: MeanScaling
    ) -> None:
        shard = self._layout.shard(own.owned)
        dense_addends, tile_addends = self._split(own.addends, len(shard.dense))
        (dense_total,), (tile_total,) = self._split([total], self._dense.blocks)
        if self._dense.blocks:
            dense_own = Contributed(own.body, shard.dense or range(0), dense_addends)
            self._dense.apply_sum(gradient, dense_total, dense_own, scaling)
        if not self._layout.stacks:
            return
        sums = self._new_matrices(0)
        sent = self._new_matrices(1)
        _, own_tiles = self._split([] if own.body is None else [own.body], self._dense.blocks)
        numbers = self._read([tile_total, *own_tiles], self._layout.stacks)
        self._run(write_sums, self._layout.stacks, numbers, sums, sent, shard.stacks)
        # An owner has sent the sum, less what the others have contributed to it.
        self._add(tile_addends, shard.stacks, sent, -1)
        self._apply_matrices(gradient, sent, [sums], scaling)

    def _encode_tiles(
        self,
        gradient: BucketGradient,
        step: int,
        stacks: Sequence[Stack],
        addends: Sequence[Sections],
    ) -> Tensor:
        """Returns the body of the factors or table rows of u + addends, for these stacks."""
        device = self._bucket.device
        gather = kernels.for_gradients(device).gather_gradient
        first, tiling = self._window(range(stacks[0].start // BLOCK, blocks_of(stacks[-1].stop)))
        room = self._room_for_matrices(0, tiling.blocks)
        u = MatrixCopy(*gather(_pending(self._bucket, tiling, gradient), room), BLOCK * first)
        self._add(addends, stacks, u, 1)
        noise_entries = sum(each.noise_entries for each in self._compressors(stacks))
        noise = self._workspace.buffer("noise", noise_entries)
        noise.normal_(generator=torch.Generator(device).manual_seed(step))
        numbers = self._workspace.buffer("numbers", BLOCK * self._numbers(stacks).blocks)
        self._run(encode_tiles, stacks, u, noise, numbers)
        pending = PendingGradient(self._numbers(stacks), [numbers], [None])
        encode = kernels.for_gradients(device).encode_gradient
        return encode(pending, FACTOR_BITS, self._bucket.is_unbiased)

    def _add(
        self, bodies: Sequence[Sections], stacks: Sequence[Stack], u: MatrixCopy, sign: int
    ) -> None:
        """Adds the tiles of some bodies to `u`, or subtracts them."""
        if bodies and stacks:
            self._run(add_tiles, stacks, self._read(bodies, stacks), u, sign)

    def _room_for_matrices(self, index: int, blocks: int) -> Gathered:
        """Returns the workspace's copy with this index: its elements, and a number per block."""
        numbers = self._workspace.buffer(("matrices", index), BLOCK * blocks)
        return numbers, self._workspace.buffer(("blocks", index), blocks)

    def _new_matrices(self, index: int, out: Tensor | None = None) -> MatrixCopy:
        """Returns room for a decoded body: in `out`, or in the workspace's copy with this index."""
        blocks = self._matrices.blocks
        if out is not None:
            return MatrixCopy(out, host.empty(blocks, torch.int32, out.device))
        numbers, by_block = self._room_for_matrices(index, blocks)
        return MatrixCopy(numbers, by_block.view(torch.int32))

    def _apply_matrices(
        self,
        gradient: BucketGradient,
        sent: MatrixCopy | None,
        terms: Sequence[MatrixCopy],
        scaling: MeanScaling,
    ) -> None:
        """Like `DenseCodec.apply`, for decoded matrices. If `sent` is None, no residual changes."""
        # Keyed by identity: `sent` may be one of the terms, and the kernel then reads it once.
        bodies = {
            id(each): Sections.of_floats(each.numbers, each.by_block)
            for each in (*terms, sent)
            if each
        }
        pending = _pending(self._bucket, self._matrices, gradient)
        apply = kernels.for_gradients(self._bucket.device).apply_gradients
        summed = [bodies[id(term)] for term in terms]
        apply(pending, bodies.get(id(sent)), summed, FLOAT_BITS, scaling)

    def _read(self, bodies: Sequence[Sections], stacks: Sequence[Stack]) -> Tensor:
        """Returns (bodies, n): the numbers that each body holds of some stacks."""
        tiling = self._numbers(stacks)
        numbers = self._workspace.buffer("numbers", len(bodies) * BLOCK * tiling.blocks)
        by_body = numbers.view(len(bodies), -1)
        apply = kernels.for_gradients(self._bucket.device).apply_gradients
        for body, out in zip(bodies, by_body, strict=True):
            # Applied to a scratch gradient, a body gives its numbers.
            scratch = PendingGradient(tiling, [out], [None])
            apply(scratch, None, [body], FACTOR_BITS, MeanScaling(1.0))
        return by_body

    def _run(
        self, function: Callable[..., None], stacks: Sequence[Stack], *arguments: object
    ) -> None:
        """Runs a function of tiles.py with the compressors of some stacks."""
        # Autocast may surround a backward pass, and would round the products.
        with torch.autocast(self._bucket.device.type, enabled=False):
            self._graphs.run(function, self._compressors(stacks), *arguments)

    def _split(
        self, bodies: Sequence[Sections], dense_blocks: int
    ) -> tuple[list[Sections], list[Sections]]:
        """Returns the parts of some bodies that hold rounded tensors, and those with tiles."""
        return (
            [body.part(FACTOR_BITS, range(dense_blocks)) for body in bodies],
            [body.part(FACTOR_BITS, range(dense_blocks, self.blocks)) for body in bodies],
        )


BucketCodec = DenseCodec | LowRankCodec


def _pending(
    bucket: Bucket, tiling: Tiling, gradient: BucketGradient, addends: Sequence[Sections] = ()
) -> PendingGradient:
    residuals = bucket.residual_operands
    return PendingGradient(tiling, gradient.tensors, residuals, gradient.factor, addends)


def _encode(bucket: Bucket, pending: PendingGradient, bits: int) -> Tensor:
    is_unbiased = bucket.is_unbiased or bits >= MIN_UNBIASED_BITS
    return kernels.for_gradients(bucket.device).encode_gradient(pending, bits, is_unbiased)


def _joined(bodies: Sequence[Tensor]) -> Tensor:
    """Returns one body with the blocks of several. A body has all codes before all scales."""
    if len(bodies) == 1:
        return bodies[0]
    codes, scales = zip(*(sections_of(body, FACTOR_BITS) for body in bodies), strict=True)
    return torch.cat([*codes, *scales])


def _tiling_of_numbers(stacks: Sequence[Stack]) -> Tiling:
    """Returns how the numbers of some stacks are rounded: the factors of each tile as a matrix.

    Each tile has as many blocks in the buffer as in a body. It leaves the last ones unused.
    """
    segments = []
    start = 0
    for stack in stacks:
        columns = 1 if stack.shape.is_table else stack.shape.rows + stack.shape.columns
        precise = BLOCK * stack.precise_blocks
        others = BLOCK * blocks_of(stack.tile_numbers) - precise
        for _ in range(stack.tiles):
            segments.append(Segment(0, start, precise, span=precise_span(FACTOR_BITS)))
            segments.append(Segment(0, start + precise, others, columns))
            start += BLOCK * stack.tile_blocks
    return Tiling.of([start], segments)
