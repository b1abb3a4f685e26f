"""What the DDP hook prepares once for each of DDP's buckets: codecs, and the owners of shards.

A *body* is an encoded bucket, and a *tile* is a part of it that is encoded by itself. With three or
more ranks, each *owns* (sums) a range of tiles, its *shard*. A *width* is the bits per element.

DDP builds other buckets after its first step, and so also after a run has been resumed. At dense
widths, the owner of a tile does not depend on its bucket. So such a run continues bit for bit.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise

import torch
import torch.distributed as dist
from torch import Tensor

from thinwire.base import host
from thinwire.base.graphs import Workspace
from thinwire.kernels.gradient_tiles import BLOCKS, SPAN, TENSOR, Factor, Tiling
from thinwire.sync.gradients.bucket import Bucket, BucketGradient
from thinwire.sync.gradients.codec import BucketCodec, DenseCodec, LowRankCodec, dense_tiling
from thinwire.sync.gradients.collectives import BucketReduction, ShardReduction, Swap
from thinwire.sync.gradients.layout import Budget
from thinwire.sync.gradients.partition import assign_shards
from thinwire.sync.gradients.widths import is_low_rank

MIN_OWNERS = 3
"""Fewer ranks swap their bodies."""


class SenderBucket:
    """One of DDP's buckets, or a part of a very large one, on a rank that sends.

    Args:
        bucket: its pieces, which name tensors by their index in DDP's bucket.
        numbers: for each tensor of DDP's bucket, its index in the model.
        budget: how the model spends a low-rank width.
        workspace: holds the temporaries of a low-rank width.
        senders: the ranks that exchange compressed gradients.

    Attributes:
        tensors: (pieces,) int64 on the host: the index of each piece's tensor in DDP's bucket.
    """

    def __init__(
        self,
        bucket: Bucket,
        numbers: Sequence[int],
        budget: Budget,
        workspace: Workspace,
        senders: dist.ProcessGroup,
    ) -> None:
        self.bucket = bucket
        self.tensors = host.ints([piece.tensor for piece in bucket.pieces])
        self._budget = budget
        self._workspace = workspace
        self._senders = senders
        # For each piece, the rank that gets its first tile, modulo the number of ranks.
        self._first_owners = host.ints(numbers)[self.tensors]
        self._dense_shards: dict[int, range] = {}
        self._codecs: dict[float, BucketCodec] = {}

    def gradients(self, of_ddp_bucket: Sequence[Tensor]) -> list[Tensor]:
        """Returns the gradient of each piece's tensor."""
        return [of_ddp_bucket[piece.tensor] for piece in self.bucket.pieces]

    def read(self, of_ddp_bucket: Sequence[Tensor], factor: Factor) -> BucketGradient:
        """Returns this bucket's gradient for its codec."""
        return self.bucket.read(self.gradients(of_ddp_bucket), factor)

    def send(
        self, gradient: BucketGradient, bits: float, step: int, loads: dict[int, int]
    ) -> BucketReduction:
        """Encodes a gradient, and starts its reduction. See `assign_shards` for `loads`."""
        if bits not in self._codecs:
            self._codecs = {bits: self._new_codec(bits)}  # Only the latest codec is kept.
        codec = self._codecs[bits]
        body = codec.encode(gradient, step)
        if self._senders.size() < MIN_OWNERS:
            return Swap(codec, body, self._senders)
        shards = assign_shards(codec.cuts, loads) if is_low_rank(bits) else self._dense_shards
        return ShardReduction(codec, body, self._senders, shards)

    def _new_codec(self, bits: float) -> BucketCodec:
        if is_low_rank(bits):
            return LowRankCodec(self.bucket, self._budget, self._workspace)
        tiling = dense_tiling(self.bucket, int(bits))
        if self._senders.size() >= MIN_OWNERS:
            tiling, self._dense_shards = self._sorted_by_owner(tiling)
        return DenseCodec(self.bucket, tiling, int(bits))

    def _sorted_by_owner(self, tiling: Tiling) -> tuple[Tiling, dict[int, range]]:
        """Gives each piece's tiles to the ranks in turn; returns them by rank, and the shards."""
        N = self._senders.size()
        table = tiling.table
        pieces = table[:, TENSOR].contiguous()
        # The index of each tile within its piece. The table has a row per tile, sorted by piece.
        places = torch.arange(len(table), device=host.CPU) - torch.searchsorted(pieces, pieces)
        owners = (self._first_owners[pieces] + places) % N
        blocks = table[:, BLOCKS] * table[:, SPAN]
        counts = host.ints([0] * N).index_add_(0, owners, blocks).tolist()
        spans = pairwise(accumulate(counts, initial=0))
        return tiling.sorted_by(owners), {rank: range(*span) for rank, span in enumerate(spans)}
