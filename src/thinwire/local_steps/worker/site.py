"""A site: the ranks that hold one replica of the model together, joined by a fast network.

What the papers call a worker is a site here. Each of its S ranks is responsible for a part of every
tensor, and runs the rounds of that part with its counterparts: the ranks of other sites that are
responsible for the same part.

                site 0               site 1
    rank 0      rows 0:9     <-->    rows 0:9        one group, with its own rounds
    rank 1      rows 9:17    <-->    rows 9:17       another

If the model is sharded, as by FSDP2 or tensor parallelism, a rank's part is its shard. If several
ranks of a site hold copies of a tensor, each is responsible for some rows, and copies them to the
others after each round. So the slow network carries each element only once per site.

Rows are sent over the site's own backend ("engine"), such as NCCL, when possible. Otherwise they
are sent as frames over Gloo.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from threading import current_thread, main_thread
from typing import TYPE_CHECKING, Any, cast

import torch
import torch.distributed as dist
from torch import Tensor

from thinwire.algorithm.exchange.chain import broadcast
from thinwire.algorithm.exchange.consensus import (
    Info,
    decide,
    first_problem,
    mismatch,
    other_version,
)
from thinwire.algorithm.exchange.failure import ModelChanged
from thinwire.algorithm.serialization.body import Reader
from thinwire.algorithm.serialization.frame import (
    BUFFER_PART,
    HEADER,
    WATCH_PART,
    Address,
    Kind,
    seal,
    unseal,
)
from thinwire.base import flat, host
from thinwire.base.flat import Spans
from thinwire.base.private_apis.torch import (
    is_running,
    is_sharded,
    local_shape_and_offset,
    module_of_dtensor,
)
from thinwire.errors import (
    ConfigError,
    DivergedError,
    FrameError,
    NonFiniteError,
    ThinwireError,
    TransportError,
)
from thinwire.transport.ranks.base import CommCoroutine, Recv, Send, at_site, sendrecv
from thinwire.transport.ranks.lanes import or_peer_lost

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.tensor import DTensor

Named = Sequence[tuple[str, Tensor]]
KEPT = (ConfigError, FrameError)
"""Errors that keep their class when another rank of the site raises them too."""
LONG = 1 << 26
"""The maximum size in bytes of a consensus message between the ranks of a site."""
BLOCK = 1 << 24
"""The number of elements that a site's ranks copy at a time, to avoid a second full model."""


@dataclass(frozen=True)
class Part:
    """The part of a tensor that one rank of a site is responsible for.

    Args:
        copies: the ranks of the site that hold the same elements, including this rank.
        cuts: the row boundaries between these ranks: each rank's first row, then the end.
        low: the first element of this part, if the tensor's parts are concatenated.
        high: the end of this part, in the same order.
        whole: the number of elements in the whole tensor.
        by_rows: whether the part is whole rows, and so contiguous in the tensor itself.
    """

    copies: tuple[int, ...]
    cuts: tuple[int, ...]
    low: int
    high: int
    whole: int
    by_rows: bool


@dataclass(frozen=True, eq=False)
class Site:
    """This rank's place in its site; by default it holds a replica alone.

    Args:
        rank: this rank's number in the site.
        size: the site's number of ranks.
        ranks: the global ranks of the site, in order.
        group: the process group of these ranks.
        formed: whether thinwire, rather than the script, has grouped these ranks into a site.
    """

    rank: int = 0
    size: int = 1
    ranks: tuple[int, ...] = ()
    group: dist.ProcessGroup | None = None
    formed: bool = False
    _parts: dict[Any, Part] = field(default_factory=dict, repr=False)
    _engines: set[str] = field(default_factory=set, repr=False)
    _busy: list[bool] = field(default_factory=list, repr=False)

    def __post_init__(self) -> None:
        if self.group is not None and is_running(self.group):
            pairs = (each.partition(":") for each in dist.get_backend_config(self.group).split(","))
            self._engines.update(kind for kind, _, engine in pairs if engine != "gloo")

    def can_use_engine(self, tensors: Sequence[Tensor]) -> bool:
        """Returns whether this rank can now send these tensors over a backend other than Gloo."""
        devices = {t.device for t in tensors}
        fits = len(devices) == 1 and devices.pop().type in self._engines and not self._busy
        # Another thread's collectives would interleave with DDP's differently on each rank.
        return fits and current_thread() is main_thread() and is_running(self.group)

    def all_can_use_engine(self, tensors: Sequence[Tensor], at: Address) -> CommCoroutine[bool]:
        """Returns whether `can_use_engine` holds on all ranks of this site."""
        if not self._engines:
            return False
        # This also detects a lost rank. A wait inside NCCL could not be interrupted.
        infos = yield from all_in_site({"engine": self.can_use_engine(tensors)}, self, at)
        return all(info.get("engine") for info in infos)

    @contextmanager
    def without_engine(self) -> Iterator[None]:
        """Disables the site's backend inside a `with` block.

        Use it for a round that runs during one of the script's collectives, since NCCL might queue
        the round's collectives behind that one.
        """
        self._busy.append(True)
        try:
            yield
        finally:
            self._busy.pop()

    def all_hold(self, tensors: Sequence[Tensor]) -> bool:
        """Returns whether each rank of this site holds a whole copy of these tensors."""
        return all(len(self.part(t).copies) == self.size for t in tensors)

    def take_from(self, root: int, tensor: Tensor, engine: bool, run: int) -> CommCoroutine[None]:
        """Broadcasts a contiguous tensor in place from `root`, over the backend or in frames."""
        raw = tensor.view(-1).view(torch.uint8)
        if engine:
            or_peer_lost(root, dist.broadcast, raw, self.ranks[root], self.group)
        else:
            yield from at_site(broadcast(raw, run, BUFFER_PART, self.rank, self.size, root))

    def part(self, p: Tensor) -> Part:
        """Returns the part of a tensor that this rank is responsible for.

        Raises:
            ConfigError: the tensor is on ranks outside the site.
        """
        key = real_shape(p), getattr(p, "device_mesh", None), getattr(p, "placements", None)
        if key not in self._parts:
            self._parts[key] = self._part(*key)
        return self._parts[key]

    def piece(self, p: Tensor, held: Tensor | None = None) -> Tensor:
        """Returns a view of the elements of a tensor that this rank is responsible for.

        Args:
            p: the tensor.
            held: the tensor to take the view from; by default this rank's local tensor of `p`.
        """
        held = local(p) if held is None else held
        return held if self.size == 1 else self.rows(p, self.rank, held)

    def pieces(self, named: Named) -> list[Tensor]:
        """Returns `piece` of each of these tensors."""
        if self.size == 1:
            return [local(p) for _, p in named]
        return [self.piece(p) for _, p in named]

    def spans(self, named: Named) -> Spans:
        """Returns the layout of the pieces of these tensors, one after another."""
        if self.size == 1:
            return Spans.of_tensors([(name, local(p)) for name, p in named])
        parts = [self.part(p) for _, p in named]
        return Spans(
            tuple(name for name, _ in named),
            tuple(tuple(self.piece(p).shape) for _, p in named),
            tuple((part.low, part.high, part.whole) for part in parts),
        )

    def broadcast_in_site(
        self, tensors: Sequence[Tensor], at: Address, held: Sequence[Tensor] | None = None
    ) -> CommCoroutine[None]:
        """Makes the site's copies of each tensor equal again, after each rank wrote to its piece.

        Args:
            tensors: the tensors, the same on all ranks of the site.
            at: run and round of the messages; its rank is ignored.
            held: this rank's local values of each tensor, if they are stored outside the tensors.
        """
        if self.size == 1:
            return
        alike: dict[tuple[int, ...], list[_Copy]] = defaultdict(list)
        for tensor, own in zip(tensors, held or map(local, tensors), strict=True):
            alike[self.part(tensor).copies].append((tensor, own))
        # All ranks with copies of a tensor must reach it in the same order: first the tensors with
        # most copies.
        for copies in sorted(alike, key=lambda ranks: (-len(ranks), ranks)):
            engine = len(copies) == self.size and (
                yield from self.all_can_use_engine([p for p, _ in alike[copies]], at)
            )
            for block in blocks_of(alike[copies]) if len(copies) > 1 else ():
                if engine:
                    yield from self._share_by_engine(block, at)
                else:
                    yield from at_site(self._share(block, copies, at))

    def whole(self, p: Tensor, piece: Tensor, at: Address) -> CommCoroutine[Tensor]:
        """Returns a tensor that is laid out as `p`, from the pieces of all ranks of the site.

        Args:
            p: the tensor whose shape and layout the result gets.
            piece: float32, this rank's elements of the result.
            at: run and round of the messages; its rank is ignored.
        """
        if self.size == 1:
            return held_as(p, piece.view(real_shape(p))) if p.is_complex() else piece.view(p.shape)
        held = torch.empty_like(local(p), dtype=torch.float32)
        own = self.piece(p, held)
        own.copy_(piece.view(own.shape))
        yield from self.broadcast_in_site([p], at, [held])
        return held_as(p, held)

    def _share_by_engine(self, block: list[_Copy], at: Address) -> CommCoroutine[None]:
        device, dtype = block[0][0].device, block[0][1].dtype
        for rank in range(self.size):
            rows = [self.rows(p, rank, own) for p, own in block]
            if len(vector := packed(rows, dtype, device, read=rank == self.rank)):
                yield from self.take_from(rank, vector, True, at.run)
                if rank != self.rank:
                    flat.write(vector, rows)

    def _share(
        self, block: list[_Copy], copies: tuple[int, ...], at: Address
    ) -> CommCoroutine[None]:
        rows = {rank: [self.rows(p, rank, own) for p, own in block] for rank in copies}
        others = [rank for rank in copies if rank != self.rank]
        own = Address(at.run, at.round, self.rank, BUFFER_PART)
        # Concatenate and split on the device, since each separate copy would synchronize.
        device = flat.common_device(rows[self.rank])
        frame = seal(Kind.VECTOR, own, host.bytes_of(flat.read(rows[self.rank], device=device)))
        entries = {rank: sum(t.numel() for t in rows[rank]) for rank in copies}
        bound = HEADER + 4 * max(entries.values())
        recvs = tuple(Recv(rank, bound) for rank in others)
        frames = yield from sendrecv(tuple(Send(rank, frame, bound) for rank in others), recvs)
        for rank, theirs in zip(others, frames, strict=True):
            _, body = unseal(theirs, Address(at.run, at.round, rank, BUFFER_PART), Kind.VECTOR)
            reader = Reader(body, f"frame from rank {rank} of this site, round {at.round}")
            flat.write(host.to_device(reader.floats(entries[rank], "rows"), device), rows[rank])
            reader.end()

    def rows(self, p: Tensor, rank: int, held: Tensor) -> Tensor:
        """Like `piece`, for any rank that holds the same elements as this rank."""
        part = self.part(p)
        if len(part.copies) == 1:
            return held
        number = part.copies.index(rank)
        low, high = part.cuts[number : number + 2]
        held = held.detach()
        return (held.view(1) if held.dim() == 0 else held).narrow(
            flat.row_axis(held.shape), low, high - low
        )

    def _part(
        self, shape: tuple[int, ...], mesh: DeviceMesh | None, placements: tuple[Any, ...] | None
    ) -> Part:
        held, offset, copies = shape, (0,) * len(shape), tuple(range(self.size))
        if mesh is not None and placements is not None:
            held, offset = _place(shape, mesh, placements)
            copies = self._copies(mesh, placements)
        low, high = _span(shape, held, offset)
        rows, c = (held[flat.row_axis(held)] if held else 1), len(copies)
        cuts = tuple(rows * number // c for number in range(c + 1))
        number = copies.index(self.rank)
        cut = cuts[number : number + 2]
        first, last = (low + row * (high - low) // max(rows, 1) for row in cut)
        return Part(copies, cuts, first, last, math.prod(shape), _by_rows(shape, held))

    def _copies(self, mesh: DeviceMesh, placements: tuple[Any, ...]) -> tuple[int, ...]:
        """Returns the ranks of the site that hold the same elements of a DTensor as this rank."""
        there = mesh.mesh.flatten().tolist()
        if len(there) == self.size == 1:
            return (self.rank,)  # FSDP2 on a single GPU: such a site lists no ranks.
        if not set(there) <= set(self.ranks):
            raise ConfigError(
                f"a tensor of the model is on ranks {there}, but this site is ranks "
                f"{list(self.ranks)}: give site= the mesh of all ranks that hold one replica"
            )
        own = mesh.get_coordinate()
        assert own is not None
        alike = mesh.mesh[
            tuple(
                slice(None) if p.is_replicate() else c for p, c in zip(placements, own, strict=True)
            )
        ]
        at = [self.ranks.index(rank) for rank in alike.flatten().tolist()]
        # A mesh over some of the site's ranks has parallel meshes over the other ranks.
        places = sorted(self.ranks.index(rank) for rank in there)
        shifts, left = [], set(range(self.size))
        while left:
            shift = min(left) - places[0]
            beside = {place + shift for place in places}
            if not beside <= left:
                raise ConfigError(
                    f"a tensor of the model is on ranks {there}, which are not a row of this "
                    f"site's ranks {list(self.ranks)}; make both of one DeviceMesh"
                )
            shifts.append(shift)
            left -= beside
        return tuple(sorted(place + shift for place in at for shift in shifts))


def fail_together[R](coroutine: CommCoroutine[R], site: Site, at: Address) -> CommCoroutine[R]:
    """Runs a coroutine with other sites; if it fails on one rank of this site, it fails on all.

    So no rank of a site applies a result that another rank could not. The counterparts in the other
    sites have exchanged the same messages, and end in the same way.

    Cost: 2 communication steps of a few bytes inside the site.

    Args:
        coroutine: this rank's coroutine; each other rank of the site runs the same for its part.
        site: this rank's site.
        at: run and round of the messages; its rank is ignored.

    Raises:
        NonFiniteError: some rank of the site raised it, and no rank has another error.
        ThinwireError: the error of the first rank that has any other error.
    """
    if site.size == 1:
        return (yield from coroutine)
    result: R | None = None
    error: Exception | None = None
    try:
        result = yield from coroutine
    except Exception as problem:
        error = problem
    infos = yield from all_in_site(_to_json(error), site, at, problems=True)
    worse = [info for info in infos if info and info.get("kind") != NonFiniteError.__name__]
    if worse:
        # All ranks raise the same kind of error, so that they all try again, or none does.
        if error is not None and _to_json(error)["kind"] == worse[0].get("kind"):
            raise error
        rank = infos.index(worse[0])
        raise _from_json(worse[0], rank) from error
    if any(info.get("changed") for info in infos):
        raise ModelChanged(at.round) from error
    found = [(rank, name) for info in infos for rank, name in info.get("found", [])]
    if found:
        raise NonFiniteError(list(dict.fromkeys(found)), at.round) from error
    return cast(R, result)


def first_error(
    error: Exception | None, site: Site, at: Address
) -> CommCoroutine[Exception | None]:
    """Returns the error of the first rank of this site that has one, the same on all its ranks."""
    if site.size == 1:
        return error
    infos = yield from all_in_site(_to_json(error), site, at)
    return next((_from_json(info, rank) for rank, info in enumerate(infos) if info), None)


def difference_in_site(infos: list[Info]) -> str | None:
    """Describes a setting or tensor that wrongly differs between a site's ranks; None if none does.

    Args:
        infos: each rank's handshake info with its `shares`, in rank order.
    """
    sound = [(rank, info) for rank, info in enumerate(infos) if "problem" not in info]
    for rank, info in sound:
        if (versions := other_version(sound[0][1], info)) is not None:
            return f"in one site, rank {rank} differs from rank {sound[0][0]} in {versions}"
        ours, theirs = (
            {"settings": i["settings"], "tensors": [t[:4] for t in i["tensors"]]}
            for i in (sound[0][1], info)
        )
        if (found := mismatch(ours, theirs)) is not None:
            return (
                f"in one site, rank {rank} differs from rank {sound[0][0]} in {found.name}: "
                f"{found.theirs} against {found.mine}; all ranks must be given the same"
            )
    if len(sound) < len(infos):
        return None
    for number, tensor in enumerate(infos[0]["tensors"][: len(infos[0]["shares"])]):
        shares = sorted({tuple(info["shares"][number]) for info in infos})
        ends = [0, *(high for _, high, _ in shares)]
        if [low for low, _, _ in shares] != ends[:-1] or ends[-1] != shares[0][2]:
            held = ", ".join(f"{low}:{high}" for low, high, _ in shares)
            return (
                f"the ranks of this site do not hold each entry of tensor {tensor[0]!r} once: they "
                f"hold {held} of {shares[0][2]} entries"
            )
    return None


def all_in_site(
    own: Info, site: Site, at: Address, problems: bool = False
) -> CommCoroutine[list[Info]]:
    """Returns the infos of all ranks of this site, in rank order.

    Args:
        own: this rank's info, as JSON.
        site: this rank's site.
        at: run and round of the messages; its rank is ignored.
        problems: whether a rank may send {"problem": text} instead.

    Raises:
        FrameError: a rank's info cannot be read.
    """
    if site.size == 1:
        return [own]
    here = replace(at, rank=site.rank, part=WATCH_PART)
    verdict = yield from at_site(decide(own, lambda infos: {"heard": infos}, here, site.size, LONG))
    infos = list(verdict["heard"])
    if not problems and (found := first_problem(infos)["problem"]) is not None:
        raise FrameError(f"in this site, {found}")
    return infos


def _to_json(error: Exception | None) -> Info:
    if error is None:
        return {}
    if isinstance(error, NonFiniteError):
        changed = {"changed": True} if isinstance(error, ModelChanged) else {}
        found = {"found": error.found, "text": str(error)[:4000]}
        return {"kind": NonFiniteError.__name__, **found, **changed}
    if isinstance(error, DivergedError):
        given = [error.ranks, error.tensor, error.round]
        return {"kind": DivergedError.__name__, "given": given}
    kind = next((k.__name__ for k in KEPT if isinstance(error, k)), TransportError.__name__)
    text = str(error) if isinstance(error, ThinwireError) else f"{type(error).__name__}: {error}"
    return {"kind": kind, "text": text[:4000]}


def _from_json(info: Info, rank: int) -> ThinwireError:
    if info.get("kind") == DivergedError.__name__:
        return DivergedError(*info["given"])
    kind = next((k for k in KEPT if k.__name__ == info.get("kind")), TransportError)
    text = info.get("text") or info.get("problem")
    return kind(
        text if kind is ConfigError else f"rank {rank} of this site could not continue: {text}"
    )


def local(p: Tensor) -> Tensor:
    """Returns this rank's local part of a tensor, without copying it.

    A complex element becomes two real ones, along a new last dimension.
    """
    if not is_sharded(p):
        return torch.view_as_real(p.detach().resolve_conj()) if p.is_complex() else p
    with torch.no_grad():
        return cast("DTensor", p).to_local()


def real_shape(p: Tensor) -> tuple[int, ...]:
    """Returns a tensor's global shape, with a last dimension of 2 if the tensor is complex."""
    return (*p.shape, 2) if p.is_complex() else tuple(p.shape)


def held_as(p: Tensor, held: Tensor) -> Tensor:
    """Returns a tensor that is distributed over the ranks of a site in the same way as `p`.

    Args:
        p: the tensor whose layout it gets.
        held: this rank's part of the new tensor.
    """
    if not is_sharded(p):
        return torch.view_as_complex(held.contiguous().clone()) if p.is_complex() else held
    sharded = cast("DTensor", p)
    if local(p).device.type != sharded.device_mesh.device_type:
        # With CPU offload the shards are on the host, and `from_local` would copy to the GPU.
        offloaded = torch.empty_like(p, dtype=held.dtype, requires_grad=False)
        local(offloaded).copy_(held)
        return offloaded
    made = module_of_dtensor().DTensor.from_local(
        held, sharded.device_mesh, sharded.placements, run_check=False, shape=p.shape,
        stride=p.stride(),
    )  # fmt: skip
    return cast(Tensor, made)


def cells_of(p: Tensor) -> tuple[slice, ...]:
    """Returns this rank's region of a DTensor, as one slice per dimension; () for other tensors."""
    if not is_sharded(p):
        return ()
    sharded = cast("DTensor", p)
    held, offset = _place(tuple(p.shape), sharded.device_mesh, sharded.placements)
    return tuple(slice(low, low + n) for low, n in zip(offset, held, strict=True))


def span_of(p: Tensor) -> tuple[int, int, bool]:
    """Returns the range of a DTensor's elements that this rank holds.

    Returns:
        The first element and the end, counted as if the tensor's parts were concatenated, and
        whether the elements are whole rows, and so contiguous in the tensor itself.
    """
    sharded = cast("DTensor", p)
    held, offset = _place(tuple(p.shape), sharded.device_mesh, sharded.placements)
    low, high = _span(tuple(p.shape), held, offset)
    return low, high, _by_rows(tuple(p.shape), held)


def _by_rows(shape: tuple[int, ...], held: tuple[int, ...]) -> bool:
    after = flat.row_axis(shape) + 1
    return held[after:] == shape[after:]


def _span(
    shape: tuple[int, ...], held: tuple[int, ...], offset: tuple[int, ...]
) -> tuple[int, int]:
    low, entries = 0, math.prod(shape)
    for n, size, start in zip(shape, held, offset, strict=True):
        low, entries = low + entries * start // max(n, 1), entries * size // max(n, 1)
    return low, low + entries


def _place(
    shape: tuple[int, ...], mesh: DeviceMesh, placements: tuple[Any, ...]
) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Returns the shape of this rank's part of a DTensor, and its offset in the whole."""
    if any(placement.is_partial() for placement in placements):
        raise ConfigError(
            f"a tensor of the model is placed {placements}: partial sums cannot be parameters"
        )
    held, offset = local_shape_and_offset(shape, mesh, placements)
    return tuple(held), tuple(offset)


_Copy = tuple[Tensor, Tensor]
"""A tensor, and this rank's part of it."""


def packed(
    rows: Sequence[Tensor], dtype: torch.dtype, device: torch.device, read: bool = True
) -> Tensor:
    """Flattens and concatenates tensors; if `read` is False, the result is uninitialized."""
    vector = torch.empty(sum(t.numel() for t in rows), dtype=dtype, device=device)
    return flat.read(rows, out=vector) if read else vector


def blocks_of(tensors: Sequence[_Copy]) -> list[list[_Copy]]:
    """Groups tensors by dtype into blocks of at most `BLOCK` elements, or of a single tensor."""
    blocks: list[list[_Copy]] = []
    room = 0
    for tensor, held in sorted(tensors, key=lambda each: str(each[1].dtype)):
        if tensor.numel() > room or not blocks or held.dtype != blocks[-1][0][1].dtype:
            blocks.append([])
            room = BLOCK
        blocks[-1].append((tensor, held))
        room -= tensor.numel()
    return blocks
