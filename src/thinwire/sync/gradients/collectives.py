"""Reduces one bucket among the ranks that send for their machines, without leaving its device.

The equations are in sync/reducer/reduction.py. Two ranks swap their bodies. Three or more ranks
run a reduce-scatter and then an all-gather, and each rank sends 2 (N - 1) / N bodies.

Each of the three reduction classes starts to send a body in its constructor. All ranks then call
`sum_shard`, `wait` and `apply` in the same order. With NCCL only the current stream waits for a
collective. With Gloo the calling thread does.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
import torch.distributed as dist
from torch import Tensor

from thinwire.base import host
from thinwire.base.private_apis.torch import copy_each
from thinwire.kernels.gradient_format import BLOCK, SCALE_BYTES, has_overflow, sections_of
from thinwire.sync.gradients.bucket import BucketCodec, DenseBucket, LowRankBucket


class BlockOwners:
    """Assigns a bucket's blocks to N ranks, round-robin.

    Args:
        numbers: (blocks,) the index of each block in the whole model. A block's owner, and thus
            its rounding, stays the same when DDP builds other buckets.
        N: the number of ranks.
        device: the device of the bucket.

    Attributes:
        shards: (N, width) each rank's blocks, padded with block 0.
        counts: the number of blocks that each rank owns.
    """

    def __init__(self, numbers: Tensor, N: int, device: torch.device) -> None:
        owned = [(numbers % N == rank).nonzero().view(-1) for rank in range(N)]
        self.counts = [len(blocks) for blocks in owned]
        width = max(self.counts)
        shards = numbers.new_zeros(N, width)
        positions = torch.empty_like(numbers)
        for rank, blocks in enumerate(owned):
            shards[rank, : len(blocks)] = blocks
            positions[blocks] = rank * width + torch.arange(len(blocks), device=host.CPU)
        self.shards = shards.to(device)
        self._positions = positions.to(device)

    def split(self, body: Tensor) -> Tensor:
        """Returns (N, bytes): the body of each shard."""
        order = self.shards.view(-1)
        parts = (
            section.index_select(0, order) for section in _rows(body[None], len(self._positions))
        )
        return torch.cat([part.view(len(self.counts), -1) for part in parts], 1)

    def join(self, bodies: Tensor) -> Tensor:
        """Undoes `split`."""
        parts = _rows(bodies, self.shards.shape[1])
        return torch.cat([part.index_select(0, self._positions).view(-1) for part in parts])


def _rows(bodies: Tensor, blocks: int) -> tuple[Tensor, Tensor]:
    """Returns the codes and the scales of (n, bytes) bodies, with a row for each block."""
    end = bodies.shape[1] - SCALE_BYTES * blocks
    return bodies[:, :end].reshape(-1, end // blocks), bodies[:, end:].reshape(-1, SCALE_BYTES)


class Swap:
    """Sends a body to the other rank.

    Args:
        bucket: the bucket's codec, which holds u.
        body: the body of u.
        group: the process group of the sending ranks.
    """

    def __init__(self, bucket: BucketCodec, body: Tensor, group: dist.ProcessGroup) -> None:
        self._bucket = bucket
        self._rank = dist.get_rank(group)
        self._bodies = [torch.empty_like(body) for _ in range(dist.get_world_size(group))]
        self._work = dist.all_gather(self._bodies, body, group, async_op=True)

    def sum_shard(self) -> None:
        """Ends the reduce-scatter and begins the all-gather, if there are owners."""

    def wait(self) -> list[Tensor]:
        """Returns for each body of the mean whether it has overflowed, as a bool on the device."""
        self._work.wait()
        return [has_overflow(body, self._bucket.blocks) for body in self._bodies]

    def apply(self, factor: float, skip: Tensor) -> None:
        """Overwrites u with factor * the sum, and keeps this rank's errors unless `skip` is set."""
        self._bucket.apply(self._bodies, self._rank, factor, skip)


class BlockReduction:
    """Reduces a dense body, whose blocks `owners` assigns to ranks. See `Swap` for the methods."""

    def __init__(
        self, bucket: DenseBucket, body: Tensor, group: dist.ProcessGroup, owners: BlockOwners
    ) -> None:
        self._bucket = bucket
        self._owners = owners
        self._group = group
        self._rank = dist.get_rank(group)
        self._rounded = owners.split(body)
        self._send(self._rounded)

    def sum_shard(self) -> None:
        blocks = self._owners.shards[self._rank]
        count = self._owners.counts[self._rank]
        rows = self._bucket.u.view(-1, BLOCK)
        u = rows.index_select(0, blocks)
        self._work.wait()
        remote_bodies = [body for rank, body in enumerate(self._received) if rank != self._rank]
        codec = self._bucket.codec.copy_of_blocks(blocks)
        total = codec.encode_sum(u.view(-1), remote_bodies, self._bucket.bits)
        self._send(total.repeat(len(self._rounded), 1))
        rows.index_copy_(0, blocks[:count], u[:count])
        self._rounded[self._rank] = total

    def wait(self) -> list[Tensor]:
        self._work.wait()
        self._sums = self._owners.join(self._received)
        return [has_overflow(self._sums, self._bucket.blocks)]

    def apply(self, factor: float, skip: Tensor) -> None:
        self._bucket.keep_error(self._owners.join(self._rounded), skip)
        self._bucket.apply([self._sums], None, factor, skip)

    def _send(self, bodies: Tensor) -> None:
        """Sends a row to each rank. Gloo's all-gather would pass it through N - 1 ranks in turn."""
        self._received = torch.empty_like(bodies)
        self._work = dist.all_to_all_single(
            self._received, bodies, group=self._group, async_op=True
        )


class TileReduction:
    """Reduces a low-rank body, of which each owner sums a range of blocks. See `Swap`."""

    def __init__(
        self,
        bucket: LowRankBucket,
        body: Tensor,
        group: dist.ProcessGroup,
        shards: Mapping[int, range],
    ) -> None:
        self._bucket = bucket
        self._body = body
        self._group = group
        self._rank = dist.get_rank(group)
        self._shards = [shards.get(rank, range(0)) for rank in range(dist.get_world_size(group))]
        self._shard_bytes = [len(body) // bucket.blocks * len(blocks) for blocks in self._shards]
        self._own_bytes = [self._shard_bytes[self._rank]] * len(self._shards)
        self._send(torch.cat(self._sections(body)), self._shard_bytes, self._own_bytes)

    def sum_shard(self) -> None:
        self._work.wait()
        owned_blocks = self._shards[self._rank]
        total = self._body[:0]
        if owned_blocks:
            bodies = torch.split(self._received, self._own_bytes)
            remote_bodies = [body for rank, body in enumerate(bodies) if rank != self._rank]
            total = self._bucket.shard(owned_blocks).encode_sum(remote_bodies)
            bits = self._bucket.bits
            copy_each(sections_of(self._body, bits, owned_blocks), sections_of(total, bits))
        self._send(total.repeat(len(self._shards)), self._own_bytes, self._shard_bytes)

    def wait(self) -> list[Tensor]:
        self._work.wait()
        self._sums = torch.empty_like(self._body)
        sections = self._sections(self._sums)
        copy_each(sections, torch.split(self._received, [len(section) for section in sections]))
        return [has_overflow(self._sums, self._bucket.blocks)]

    def apply(self, factor: float, skip: Tensor) -> None:
        self._bucket.keep_error(self._body, skip)
        self._bucket.apply([self._sums], None, factor, skip)

    def _sections(self, body: Tensor) -> list[Tensor]:
        """Returns views of a body's codes and scales, shard by shard."""
        bits = self._bucket.bits
        return [section for blocks in self._shards for section in sections_of(body, bits, blocks)]

    def _send(self, data: Tensor, sent_bytes: list[int], received_bytes: list[int]) -> None:
        self._received = data.new_empty(sum(received_bytes))
        self._work = dist.all_to_all_single(
            self._received, data, received_bytes, sent_bytes, self._group, async_op=True
        )


BucketReduction = Swap | BlockReduction | TileReduction
