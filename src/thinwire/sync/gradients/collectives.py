"""Reduces one bucket among the ranks of a process group, without leaving its device.

The equations are those of sync/reducer/reduction.py. Two ranks swap their bodies. From three on, a
reduce-scatter and an all-gather follow each other, and each rank sends 2 (N - 1) / N bodies.
"""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import Tensor

from thinwire.base import host
from thinwire.kernels.gradient_format import BLOCK, SCALE_BYTES
from thinwire.sync.gradients.padded import PaddedGradients


class BlockOwners:
    """Deals a bucket's blocks to N ranks in turn.

    Args:
        numbers: (blocks,) the number of each block in the whole model. So its owner, and with that
            its rounding, stays the same when DDP builds other buckets.
        N: the number of ranks.
        device: of the bucket.

    Attributes:
        shards: (N, width) each rank's blocks, filled up with block 0.
        counts: how many each rank owns.
    """

    def __init__(self, numbers: Tensor, N: int, device: torch.device) -> None:
        owned = [(numbers % N == rank).nonzero().view(-1) for rank in range(N)]
        self.counts = [len(blocks) for blocks in owned]
        width = max(self.counts)
        shards = numbers.new_zeros(N, width)
        places = torch.empty_like(numbers)
        for rank, blocks in enumerate(owned):
            shards[rank, : len(blocks)] = blocks
            places[blocks] = rank * width + torch.arange(len(blocks), device=host.CPU)
        self.shards = shards.to(device)
        self._places = places.to(device)

    def split(self, body: Tensor) -> Tensor:
        """Returns (N, bytes): the body of each shard."""
        order = self.shards.view(-1)
        parts = (each.index_select(0, order) for each in _rows(body[None], len(self._places)))
        return torch.cat([each.view(len(self.counts), -1) for each in parts], 1)

    def join(self, bodies: Tensor) -> Tensor:
        """Undoes `split`."""
        parts = _rows(bodies, self.shards.shape[1])
        return torch.cat([each.index_select(0, self._places).view(-1) for each in parts])


def _rows(bodies: Tensor, blocks: int) -> tuple[Tensor, Tensor]:
    """Returns the codes and the scales of (n, bytes) bodies, with a row for each block."""
    end = bodies.shape[1] - SCALE_BYTES * blocks
    return bodies[:, :end].reshape(-1, end // blocks), bodies[:, end:].reshape(-1, SCALE_BYTES)


class BucketReduction:
    """One rank's part. All ranks must call the methods in the same order, since each may send.

    With NCCL only the stream waits for a collective. With Gloo the calling thread does.

    Args:
        padded: holds u.
        body: u's, which begins to travel at once.
        bits: of each entry.
        owners: None if the ranks swap their bodies.
        group: of the ranks.
    """

    def __init__(
        self,
        padded: PaddedGradients,
        body: Tensor,
        bits: int,
        owners: BlockOwners | None,
        group: dist.ProcessGroup | None,
    ) -> None:
        self._u = padded.vector
        self._codec = padded.codec
        self._bits = bits
        self._owners = owners
        self._group = group
        self._rank = dist.get_rank(group)
        self._N = dist.get_world_size(group)
        if owners is None:
            self._bodies = [torch.empty_like(body) for _ in range(self._N)]
            self._work = dist.all_gather(self._bodies, body, group, async_op=True)
        else:
            self._rounded = owners.split(body)
            self._send(self._rounded)

    def sum_shard(self) -> None:
        """Ends the reduce-scatter, and begins the all-gather. An overflow marks the sum, too."""
        if self._owners is None:
            return
        blocks = self._owners.shards[self._rank]
        count = self._owners.counts[self._rank]
        rows = self._u.view(-1, BLOCK)
        u = rows.index_select(0, blocks)
        self._work.wait()
        others = [body for rank, body in enumerate(self._received) if rank != self._rank]
        total = self._codec.copy_of_blocks(blocks).encode_sum(u.view(-1), others, self._bits)
        self._send(total.repeat(self._N, 1))
        rows.index_copy_(0, blocks[:count], u[:count])
        self._rounded[self._rank] = total

    def wait(self) -> list[Tensor]:
        """Returns for each body of the mean whether it has overflowed, as a bool on the device."""
        self._work.wait()
        if self._owners is not None:
            self._bodies = [self._owners.join(self._received)]
        return [self._codec.has_overflow(body) for body in self._bodies]

    def apply(self, skip: Tensor) -> None:
        """Overwrites u with the mean, and keeps this rank's errors; see `GradientCodec.apply`."""
        own: int | None = self._rank
        if self._owners is not None:
            self._codec.keep_error(self._u, self._owners.join(self._rounded), self._bits, skip)
            own = None
        self._codec.apply(self._u, self._bodies, self._bits, own, 1 / self._N, skip=skip)

    def _send(self, bodies: Tensor) -> None:
        """Sends a row to each rank. Gloo's all-gather would pass it through N - 1 ranks in turn."""
        self._received = torch.empty_like(bodies)
        self._work = dist.all_to_all_single(
            self._received, bodies, group=self._group, async_op=True
        )
