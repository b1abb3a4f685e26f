"""Reduces one bucket among the ranks that send for their machines, without leaving its device.

The equations are in sync/reducer/reduction.py. Two ranks swap their bodies. Three or more ranks
run a reduce-scatter and then an all-gather, and each rank sends 2 (N - 1) / N bodies.

A *body* is an encoded bucket, and a *shard* is the range of its blocks that one rank sums.

Both reduction classes start to send a body in their constructor. On all ranks, hook.py then calls
`sum_shard` (of a `ShardReduction`), `wait` and `apply`, in that order. With NCCL only the current
stream waits for a collective. With Gloo the calling thread does.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
import torch.distributed as dist
from torch import Tensor

from thinwire.base.private_apis.torch import copy_each
from thinwire.kernels.gradient_format import has_overflow, sections_of
from thinwire.kernels.gradient_tiles import MeanScaling
from thinwire.sync.gradients.bucket import BucketGradient
from thinwire.sync.gradients.codec import BucketCodec, Contributed


class _Transfer:
    """Sends consecutive parts of a vector to the ranks of a group, and receives a part from each.

    `sent` and `received` are the parts' lengths, by rank. This is an all-to-all, since Gloo's
    all-gather would pass a part through N - 1 ranks in turn.
    """

    def __init__(
        self, data: Tensor, sent: list[int], received: list[int], group: dist.ProcessGroup
    ) -> None:
        self._sizes = received
        self._received = data.new_empty(sum(received))
        self._work: dist.Work | None = None
        if len(sent) > 1:
            self._work = dist.all_to_all_single(
                self._received, data, received, sent, group, async_op=True
            )

    def finish(self) -> None:
        """Waits for the collective, and lets go of the data that has been sent."""
        if self._work is not None:
            self._work.wait()
            self._work = None

    def wait(self) -> tuple[Tensor, ...]:
        """Returns the part from each rank."""
        self.finish()
        return torch.split(self._received, self._sizes)


class Swap:
    """Sends a body to the other rank, if there is one.

    Args:
        codec: the bucket's codec.
        body: this rank's encoded gradient.
        group: the process group of the sending ranks.
    """

    def __init__(self, codec: BucketCodec, body: Tensor, group: dist.ProcessGroup) -> None:
        self._codec = codec
        self._rank = dist.get_rank(group)
        self._bodies = [body] * group.size()
        sizes = [0 if rank == self._rank else len(body) for rank in range(group.size())]
        self._transfer = _Transfer(body, sizes, sizes, group)

    def finish_transfer(self) -> None:
        """Waits for the collective that is under way, if there is one."""
        self._transfer.finish()

    def wait(self) -> list[Tensor]:
        """Returns for each body of the mean whether it has overflowed, as a bool on the device."""
        for rank, body in enumerate(self._transfer.wait()):
            if rank != self._rank:
                self._bodies[rank] = body
        return [has_overflow(body, self._codec.blocks) for body in self._bodies]

    def apply(self, gradient: BucketGradient, scaling: MeanScaling) -> None:
        """Overwrites the gradient with the mean, and keeps this rank's errors in its residual."""
        bodies = [sections_of(body, self._codec.bits) for body in self._bodies]
        self._codec.apply(gradient, bodies, self._rank, scaling)


class ShardReduction:
    """Reduces a body of which each rank sums the blocks in `shards`. See also `Swap`."""

    def __init__(
        self,
        codec: BucketCodec,
        body: Tensor,
        group: dist.ProcessGroup,
        shards: Mapping[int, range],
    ) -> None:
        self._codec = codec
        self._group = group
        self._rank = dist.get_rank(group)
        self._shards = [shards.get(rank, range(0)) for rank in range(group.size())]
        self._shard_bytes = [len(body) // codec.blocks * len(blocks) for blocks in self._shards]
        self._own_bytes = [self._shard_bytes[self._rank]] * len(self._shards)
        self._own = Contributed(sections_of(body, codec.bits), self._shards[self._rank], ())
        self._sums = body[:0]  # Empty until `wait` fills it with the sums of all shards.
        by_shard = torch.cat(self._sections(body))
        self._transfer = _Transfer(by_shard, self._shard_bytes, self._own_bytes, group)

    def sum_shard(self, gradient: BucketGradient, step: int) -> None:
        """Ends the reduce-scatter, and begins the all-gather."""
        received = self._transfer.wait()
        total = self._sums  # A rank without a shard sends this empty tensor.
        if self._own.owned:
            remote = (body for rank, body in enumerate(received) if rank != self._rank)
            addends = [sections_of(body, self._codec.bits) for body in remote]
            self._own = self._own._replace(addends=addends)
            total = self._codec.encode_sum(gradient, step, self._own.owned, addends)
        copies = total.repeat(len(self._shards))
        self._transfer = _Transfer(copies, self._own_bytes, self._shard_bytes, self._group)

    def finish_transfer(self) -> None:
        self._transfer.finish()

    def wait(self) -> list[Tensor]:
        received = self._transfer.wait()
        del self._transfer
        self._sums = self._sums.new_empty(sum(self._shard_bytes))
        parts = [section for body in received for section in sections_of(body, self._codec.bits)]
        copy_each(self._sections(self._sums), parts)
        return [has_overflow(self._sums, self._codec.blocks)]

    def apply(self, gradient: BucketGradient, scaling: MeanScaling) -> None:
        self._codec.apply_sum(
            gradient, sections_of(self._sums, self._codec.bits), self._own, scaling
        )

    def _sections(self, body: Tensor) -> list[Tensor]:
        """Returns views of a body's codes and scales, shard by shard."""
        bits = self._codec.bits
        whole = sections_of(body, bits)
        return [section for blocks in self._shards for section in whole.part(bits, blocks)]


BucketReduction = Swap | ShardReduction
