"""Brings files and states from one rank to others, piece by piece, when a run resumes.

Bytes go along a chain of the ranks that need them, so the sender's link carries them once. A rank
that cannot read or write still passes all pieces on, and returns its error: nobody waits for it.
"""

from __future__ import annotations

import io
from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import IO, Any

import torch
from torch import Tensor

from thinwire.algorithm.exchange.chain import stream
from thinwire.algorithm.serialization.reader import as_tensor
from thinwire.base import host, tensor_file
from thinwire.base.files import ReadAt
from thinwire.base.private_apis.torch import is_sharded
from thinwire.errors import FrameError
from thinwire.local_steps.worker.site import held_as, local
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.ranks import CommCoroutine
from thinwire.transport.ranks.base import at_site

Trouble = Exception | None
TENSOR = "thinwire_tensor"
"""The key that marks a tensor's place in the outline of a state."""


def reader_of(file: IO[bytes]) -> ReadAt:
    """Returns a function that reads a range of an open file."""

    def read_at(low: int, high: int) -> bytes:
        file.seek(low)
        return file.read(high - low)

    return read_at


def global_rank(worker: Worker) -> int:
    """Returns this rank's number among the ranks of all sites."""
    return worker.place[0] * worker.site.size + worker.site.rank


def deliver(
    worker: Worker, size: int, holder: int, to: Sequence[int], read: ReadAt, file: IO[bytes]
) -> CommCoroutine[Trouble]:
    """Sends a file to other ranks of any site; all ranks run their deliveries in one order.

    Args:
        worker: this worker; if `takes_part` is False, it need not call this.
        size: the file's bytes.
        holder: the global rank that sends it.
        to: the global ranks that receive it.
        read: on the holder, reads it.
        file: on the others, an empty file that receives it.
    """
    shards, shard, (rank, _, run) = worker.site.size, worker.site.rank, worker.members.together
    site, first = divmod(holder, shards)
    trouble = None

    def write(_: int, data: memoryview) -> None:
        file.write(data)

    # Between sites a rank reaches only its counterparts, so the file first goes to theirs here.
    inside = [first, *sorted({other % shards for other in to} - {first})]
    if rank == site and shard in inside:
        trouble = yield from at_site(
            stream(size, inside, shard, worker.members.site_run, read, write)
        )
    across = [site, *(o // shards for o in to if o % shards == shard and o // shards != site)]
    if rank in across:
        source = read if global_rank(worker) == holder else reader_of(file)
        trouble = (yield from stream(size, across, rank, run, source, write)) or trouble
    return trouble


def takes_part(worker: Worker, holder: int, to: Sequence[int]) -> bool:
    """Returns whether this rank sends, receives or passes on the file of a `deliver`."""
    own, shards = global_rank(worker), worker.site.size
    passes_on = own // shards == holder // shards and any(o % shards == own % shards for o in to)
    return own == holder or own in to or passes_on


def send_tensors(
    tensors: Sequence[Tensor], chain: Sequence[int], rank: int, run: int
) -> CommCoroutine[Trouble]:
    """Overwrites tensors, on each rank of a chain, with those of its first rank.

    Args:
        tensors: of any dtype and device; the same shapes on all ranks.
        chain: the ranks.
        rank: this rank, one of them.
        run: the run's fingerprint.
    """
    held = [t.detach() for t in tensors if t.numel()]
    dense = [t.contiguous() for t in held]
    raw = [t.view(-1).view(torch.uint8) for t in dense]
    starts = [0, *accumulate(len(each) for each in raw)]

    def views(low: int, high: int) -> list[Tensor]:
        numbers = range(bisect_right(starts, low) - 1, bisect_right(starts, high - 1))
        return [raw[n][max(low - starts[n], 0) : high - starts[n]] for n in numbers]

    def read(low: int, high: int) -> bytes:
        return b"".join(host.bytes_of(view) for view in views(low, high))

    def write(low: int, data: memoryview) -> None:
        at = 0
        for view in views(low, low + len(data)):
            view.copy_(as_tensor(data[at : at + len(view)]))
            at += len(view)

    trouble = yield from stream(starts[-1], chain, rank, run, read, write)
    for tensor, copied in zip(held, dense, strict=True):
        if rank != chain[0] and not tensor.is_contiguous() and 0 not in tensor.stride():
            tensor.copy_(copied)
    return trouble


def send_state(state: Any, chain: Sequence[int], rank: int, run: int) -> CommCoroutine[Any]:
    """Returns the first rank's state on each rank of a chain; tensors arrive on the host.

    The sender copies no tensor. Of a DTensor it sends its own part; see `spread_like`.

    Args:
        state: on the first rank, plain data and tensors.
        chain: the ranks.
        rank: this rank, one of them.
        run: the run's fingerprint.

    Raises:
        FrameError: it was damaged on its way, or holds other objects than these.
    """
    tensors: list[Tensor] = []

    def outline(value: Any) -> Any:
        if not isinstance(value, Tensor):
            return value
        tensors.append(held := local(value))
        return {TENSOR: [list(held.shape), held.dtype, is_sharded(value)]}

    def filled(value: Any) -> Any:
        if not (isinstance(value, dict) and TENSOR in value):
            return value
        shape, dtype, sharded = value[TENSOR]
        tensors.append(torch.empty(shape, dtype=dtype, device=host.CPU))
        return Piece(tensors[-1]) if sharded else tensors[-1]

    file, sizes = io.BytesIO(), host.ints([0])
    if rank == chain[0]:
        tensor_file.save(mapped(state, outline), file)
        sizes = host.ints([file.tell()])
    trouble = yield from send_tensors([sizes], chain, rank, run)
    if trouble is None:
        read, write = reader_of(file), lambda _, data: file.write(data)
        trouble = yield from stream(int(sizes), chain, rank, run, read, write)
    if trouble is None and rank != chain[0]:
        state = mapped(tensor_file.load(file), filled)
    trouble = trouble or (yield from send_tensors(tensors, chain, rank, run))
    if trouble is not None:
        raise FrameError(f"the state of rank {chain[0]} did not arrive: {trouble}") from trouble
    return state


class Piece:
    """A rank's part of a DTensor, as `send_state` returns it.

    Args:
        held: its entries.
    """

    def __init__(self, held: Tensor) -> None:
        self.held = held


def spread_like(state: Any, like: Tensor) -> Any:
    """Returns a received state with each `Piece` as a DTensor that is sharded like `like`."""
    device = local(like).device
    return mapped(state, lambda v: held_as(like, v.held.to(device)) if isinstance(v, Piece) else v)


def mapped(value: Any, change: Callable[[Any], Any]) -> Any:
    """Returns nested dicts, lists and tuples anew, with what `change` makes of all inside.

    It also sees each container, first; if it returns another object, that takes its place.

    Example:
        >>> mapped({"a": [1, "b"]}, lambda value: 2 if value == 1 else value)
        {'a': [2, 'b']}
    """
    if (changed := change(value)) is not value:
        return changed
    if isinstance(value, dict):
        made = {name: mapped(each, change) for name, each in value.items()}
        # MultiStepLR keeps a Counter.
        return type(value)(made) if type(value).__name__ in ("Counter", "OrderedDict") else made
    if type(value) in (list, tuple):
        return type(value)(mapped(each, change) for each in value)
    return value


def broadcast_inner_in_site(worker: Worker) -> CommCoroutine[None]:
    """Gives all ranks of a site its first rank's optimizer state of the tensors that all hold.

    These ranks must take the same steps, but may have loaded the moments of different workers.
    """
    site, inner = worker.site, worker.inner
    if site.size == 1:
        return
    params = [p for group in inner.param_groups for p in group["params"] if not is_sharded(p)]
    # ZeroRedundancyOptimizer holds None for the parameters of other ranks.
    own = {number: dict(inner.state.get(p) or {}) for number, p in enumerate(params)}
    first = yield from at_site(
        send_state(own, range(site.size), site.rank, worker.members.site_run)
    )
    for number, p in enumerate(params if site.rank else ()):
        before = inner.state.pop(p, None) or {}
        for name, value in first[number].items():
            if isinstance(value, Tensor):
                # Torch keeps a count of steps on the host.
                like = before.get(name, value if name == "step" else p)
                value = value.to(like.device if isinstance(like, Tensor) else p.device)  # noqa: PLW2901
            inner.state[p][name] = value
