"""Process groups: the program's first one, and a separate one for each `LocalSGD`.

In the group that the program gives, only their order distinguishes sums, and the program may use
any tag itself. With a group of its own, a run's connections carry nothing else: no frames of
other runs, whose rounds may come in another order, and nothing that the program sends. If a wait in
it times out, only this run's connections close. Such a group costs a socket for each other rank and
some milliseconds, and ends with the run: torch keeps no reference to it.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import TYPE_CHECKING, Any, TypeVar, cast
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor

from thinwire.base import host
from thinwire.errors import ALL, ConfigError, PeerLost, RoundTimeout, TransportError
from thinwire.internals.torch import gloo_options, store_of
from thinwire.transport.places import nothing_wrong
from thinwire.transport.waits import Progress, waits_of_this_process

LOG = logging.getLogger("thinwire")
R = TypeVar("R")

MEETING = 0x74770000
"""The tag of the few bytes with which ranks meet in the given group; a program hardly uses it."""
NAME = 8
"""Bytes of a run's name, and of its number."""
GLANCE = 0.25
"""Seconds between two checks whether the others can still come."""
LATE = 5.0
"""Seconds after which the log names the rank that this one waits for."""

_BESIDE: WeakKeyDictionary[Any, dict[str, Any]] = WeakKeyDictionary()
_MAKING: WeakKeyDictionary[Any, Progress] = WeakKeyDictionary()
_UNFINISHED: WeakKeyDictionary[Any, _Meeting] = WeakKeyDictionary()


def own_group(
    given: dist.ProcessGroup, hard: timedelta | None, look: Callable[[], None] = nothing_wrong
) -> Progress:
    """Makes a group for one run, and returns its `Progress`; all ranks must call this.

    Args:
        given: the process group of the run's ranks, known to torch.
        hard: how long to wait for the others; None for the given group's timeout.
        look: called while waiting for others; raises an error if they will never come.

    Raises:
        PeerLost, RoundTimeout: a rank is gone, or does not come.
        TransportError: other ranks wait for this one elsewhere.
    """
    waits, ranks = waits_of_this_process(), dist.get_process_group_ranks(given)
    # Now, not at the next check: a rank that waits in this meeting would take the records of an
    # earlier deadlock for a new one.
    waits.withdraw()
    if given not in _MAKING:
        _MAKING[given] = Progress(
            f"new in {given.group_name}", "makes a LocalSGD", given.rank(), ranks
        )
    making = _MAKING[given]
    # Ctrl-C or a deadline may have interrupted this rank in a meeting where others still wait.
    meeting = _UNFINISHED.pop(given, None)
    if meeting is None:
        making.made += 1
        meeting = _Meeting(given, making.made)
        meeting.start()
    making.thread, making.problem, making.ended = threading.get_ident(), "", False
    making.wait = ("made", ALL, making.made)
    waits.add(making)
    try:
        meeting.finish(making, hard, look)
    except BaseException:
        if meeting.error is None:
            _UNFINISHED[given] = meeting
        raise
    finally:
        making.wait = None
    some = "" if len(ranks) == dist.get_world_size() else f" of ranks {ranks}"
    place = f"is in a round of LocalSGD number {meeting.number}{some}"
    own = Progress(meeting.run_name, place, given.rank(), ranks, meeting.group)
    waits.add(own)
    return own


def group_of(given: dist.ProcessGroup | DeviceMesh | None) -> dist.ProcessGroup | None:
    """Returns the given process group, or that of a mesh of one dimension.

    Raises:
        ConfigError: the mesh has more dimensions, or this rank is not in it.
    """
    # Looked up, not imported: only a program that has imported it can pass a mesh.
    module = sys.modules.get("torch.distributed.device_mesh")
    if module is None or not isinstance(given, module.DeviceMesh):
        return cast("dist.ProcessGroup | None", given)
    names = given.mesh_dim_names or tuple(str(number) for number in range(given.ndim))
    if given.ndim != 1:
        raise ConfigError(
            f"a mesh of dimensions {names} is not a group: give one of them, as mesh[{names[0]!r}]"
        )
    if given.get_coordinate() is None:
        raise ConfigError(
            f"rank {dist.get_rank()} is not in the mesh {names} of ranks {given.mesh.tolist()}; "
            "make LocalSGD on its ranks alone"
        )
    return cast(dist.ProcessGroup, given.get_group())


def group_beside(given: Any, backend: str) -> Any:
    """Returns a group of the same ranks with another engine or other connections, made only once.

    All ranks must make the first call together. The group ends with the default process group.
    """
    groups = _BESIDE.setdefault(given, {})
    if backend not in groups:
        ranks = dist.get_process_group_ranks(given)
        groups[backend] = dist.new_group(ranks, backend=backend, use_local_synchronization=True)
    return groups[backend]


def or_peer_lost(rank: int, call: Callable[..., R], *arguments: Any) -> R:
    """Returns what the engine's call returns; if it fails, raises an error that names the rank."""
    try:
        return call(*arguments)
    except RuntimeError as error:
        why = (str(error).splitlines() or ["no reason given"])[0]
        # Gloo writes "timed out", and NCCL how long it ran "before timing out".
        if "timed out" in why.lower() or "timing out" in why:
            raise RoundTimeout(rank, why) from error
        if rank == ALL:
            raise TransportError(f"lost one of the ranks: {why}") from error
        raise PeerLost(rank, why) from error


class _Meeting(threading.Thread):
    """Has all ranks agree on a run's name and connect, in a thread that outlives an interrupt.

    Args:
        given: the process group.
        number: the run's number, as this rank counts; all take rank 0's.
    """

    def __init__(self, given: Any, number: int) -> None:
        super().__init__(name="thinwire-meeting", daemon=True)
        # Over Gloo: NCCL has one queue for each pair of ranks, and no tags.
        self._over = given if given.name() == "gloo" else group_beside(given, "gloo")
        self._store = store_of(given)
        self.over = threading.Event()
        self.number, self.run_name, self.awaited = number, "", 0
        self.group: Any = None
        self.error: Exception | None = None

    def run(self) -> None:
        """Runs in the thread."""
        try:
            self._agree()
            from torch.distributed.distributed_c10d import PrefixStore

            store = PrefixStore(f"thinwire/{self.run_name}", self._store)
            rank, size = self._over.rank(), self._over.size()
            # The options hold the timeout and the network device, which can serve many groups.
            options = gloo_options(self._over)
            self.group = or_peer_lost(ALL, dist.ProcessGroupGloo, store, rank, size, options)
        except Exception as error:
            self.error = error
        finally:
            self.over.set()

    def finish(self, making: Progress, hard: timedelta | None, look: Callable[[], None]) -> None:
        """Waits until all ranks have come; raises an error that says why they do not."""
        waited, warned = 0.0, False
        most = float("inf") if hard is None else hard.total_seconds()
        while not self.over.wait(min(GLANCE, most)):
            waited += GLANCE
            look()
            if making.ended:
                raise TransportError(making.problem)
            if waited >= most:
                raise RoundTimeout(self.awaited, "it has not made this LocalSGD")
            if waited >= LATE and not warned:
                warned = True
                LOG.warning(
                    "rank %d makes a LocalSGD, and has waited %.0f s for rank %d to make it too",
                    making.rank, waited, self.awaited,
                )  # fmt: skip
        if self.error is not None:
            raise self.error
        if making.problem:
            # The others have received the same error, and came for the next run.
            raise TransportError(making.problem)

    def _agree(self) -> None:
        # A random name: numbers could differ after a rank was interrupted.
        others, word = range(1, self._over.size()), host.empty(2 * NAME, torch.uint8)
        if self._over.rank() == 0:
            self._each(others, self._over.recv, [torch.empty_like(word[:1]) for _ in others])
            chosen = os.urandom(NAME) + self.number.to_bytes(NAME, "little")
            word.copy_(torch.frombuffer(bytearray(chosen), dtype=torch.uint8))
            self._each(others, self._over.send, [word for _ in others])
        else:
            self._each([0], self._over.send, [word[:1]])
            self._each([0], self._over.recv, [word])
        chosen = bytes(word.tolist())
        self.run_name = chosen[:NAME].hex()
        self.number = int.from_bytes(chosen[NAME:], "little")

    def _each(self, ranks: Iterable[int], call: Any, words: list[Tensor]) -> None:
        works = [
            (rank, or_peer_lost(rank, call, [word], rank, MEETING))
            for rank, word in zip(ranks, words, strict=True)
        ]
        for rank, work in works:
            self.awaited = rank
            or_peer_lost(rank, work.wait)


if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.distributed_c10d import Store

BETWEEN_LOOKS = 0.05
"""Seconds between two reads of the store; torch logs a warning if a longer wait finds no key."""


def init_process_group(backend: str = "gloo", timeout: timedelta = timedelta(minutes=30)) -> None:
    """Makes the default process group of workers that `torchrun` has just started or restarted.

    Like `torch.distributed.init_process_group`, but safe with `torchrun --max-restarts`. With torch
    2.13 restarted workers share the store of the stopped ones, and may find addresses there at
    which nobody listens any more. Here they first agree on a new name.

    Args:
        backend: the group's engine.
        timeout: the longest that any wait of the group may last; a stopped rank is noticed no
            sooner.

    Raises:
        TransportError: not all workers came.
    """
    # Imported here, since not every build of torch has these.
    from torch.distributed.distributed_c10d import PrefixStore
    from torch.distributed.rendezvous import rendezvous

    store, rank, N = next(rendezvous("env://", timeout=timeout))
    name = meet(store, rank, N, os.urandom(8).hex(), timeout)
    dist.init_process_group(
        backend,
        store=PrefixStore(f"thinwire/{name}", store),
        rank=rank,
        world_size=N,
        timeout=timeout,
    )


def meet(store: Store, rank: int, N: int, own: str, timeout: timedelta) -> str:
    """Returns a name on which exactly the workers of this start agree, whatever the store holds.

    Rank 0 invites the others under a new name. Each of them answers with a new name of its own. If
    rank 0 repeats that name, the invitation was not left over from a rank 0 that has stopped.

    Args:
        store: the store that all share, perhaps with keys of stopped workers.
        rank: this worker's rank.
        N: the number of workers.
        own: a name that nobody has used before.
        timeout: how long to wait for all workers.

    Raises:
        TransportError: not all workers came.
    """
    deadline = time.monotonic() + timeout.total_seconds()
    if rank == 0:
        store.set("thinwire/invitation", own)
        for other in range(1, N):
            answer = f"thinwire/{own}/answer/{other}"
            _wait(store, answer, deadline, f"rank {other}")
            store.set(f"thinwire/{own}/welcome/{store.get(answer).decode()}", "")
        return own
    while True:
        _wait(store, "thinwire/invitation", deadline, "rank 0")
        name: str = store.get("thinwire/invitation").decode()
        store.set(f"thinwire/{name}/answer/{rank}", own)
        while store.get("thinwire/invitation").decode() == name:
            if store.check([f"thinwire/{name}/welcome/{own}"]):
                return name
            if time.monotonic() > deadline:
                raise TransportError(f"waited too long for rank 0 to start; rank {rank} is here")
            time.sleep(BETWEEN_LOOKS)


def _wait(store: Store, key: str, deadline: float, whom: str) -> None:
    while not store.check([key]):
        if time.monotonic() > deadline:
            raise TransportError(f"waited too long for {whom} to start")
        time.sleep(BETWEEN_LOOKS)
