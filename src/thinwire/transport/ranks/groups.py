"""Process groups: the program's first one, and a separate one for each `LocalSGD`.

In the group that the program gives, only their order distinguishes sums, and the program may use
any tag itself. With a group of its own, a run's connections carry nothing else: no frames of
other runs, whose rounds may come in another order, and nothing that the program sends. If a wait in
it times out, only this run's connections close. Such a group costs a socket for each other rank and
some round trips, and ends with the run: torch keeps no reference to it.

It is always a Gloo group. With another backend the ranks meet in the store, and each listens at its
address towards the master: Gloo's own choice, the host's name, is loopback on many machines.
"""

from __future__ import annotations

import ipaddress
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor

from thinwire.base import host
from thinwire.base.command import command_options
from thinwire.base.network import address_towards
from thinwire.base.private_apis.torch import gloo_options, new_gloo_options, store_of, timeout_of
from thinwire.base.warning import log_warning
from thinwire.errors import ALL, ConfigError, RoundTimeout, TransportError
from thinwire.transport.ranks.board import Board, meet
from thinwire.transport.ranks.lanes import Lanes, connect, or_peer_lost
from thinwire.transport.ranks.lines import LINES
from thinwire.transport.ranks.places import nothing_wrong
from thinwire.transport.ranks.waits import Progress, waits_of_this_process

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


MEETING = 0x74770000
"""The tag of the few bytes with which ranks meet in the given group; programs rarely use it."""
NAME = 8
"""The size in bytes of a run's name, and of its number."""
MARK = 0xA7A7
"""The prefix of a run's name. Releases that connect in another way choose all bytes at random."""
GLANCE = 0.25
"""Seconds between two checks whether the others can still come."""
LATE = 5.0
"""Seconds after which the log names the rank that this one waits for."""
NCCL_DEFAULT, DEFAULT = timedelta(minutes=10), timedelta(minutes=30)
"""The timeouts that torch uses for NCCL and for other backends, if a program gives none."""

_SUMS: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()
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
    if command_options().get("join"):
        place = "is in a round, which rank 0 runs with the other machines"
    own = Progress(meeting.run_name, place, given.rank(), ranks, meeting.lanes)
    waits.add(own)
    return own


def group_of(given: dist.ProcessGroup | DeviceMesh | None) -> dist.ProcessGroup | None:
    """Returns the given process group, or the process group of a one-dimensional `DeviceMesh`.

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


def nccl_beside(given: Any, name: str) -> Any:
    """Returns another NCCL group of the same ranks, made only once; all ranks must call this.

    Args:
        given: a process group that torch knows; the new one ends with it.
        name: a new name, on which all ranks agree. torch's `new_group` would choose it by how many
            groups this rank is in, which differs between ranks once the program has a subgroup.
    """
    if given not in _SUMS:
        c10d: Any = dist.distributed_c10d
        store = c10d.PrefixStore(f"thinwire/{name}/sums", store_of(given))
        options = c10d.ProcessGroupNCCL.Options()
        _SUMS[given] = c10d.ProcessGroupNCCL(store, given.rank(), given.size(), options)
    return _SUMS[given]


def own_address(store: Any) -> str | None:
    """Returns this machine's address towards the master; None if there is no way to know it."""
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    if master := getattr(store, "host", None) or os.environ.get("MASTER_ADDR"):
        with suppress(ConfigError):
            return address_towards(master)
    return None


def reachable(own: str | None, others: Iterable[str | None]) -> str | None:
    """Returns the address at which this rank listens, given each rank's `own_address`.

    The master's machine may resolve its own name to loopback. It then uses its route to a peer.

    Example:
        >>> reachable("127.0.0.1", ["127.0.0.1"]), reachable("10.0.0.2", ["127.0.0.1"])
        ('127.0.0.1', '10.0.0.2')
    """

    def is_public(address: str | None) -> bool:
        return address is not None and not ipaddress.ip_address(address).is_loopback

    other = next(filter(is_public, others), None)
    return own if other is None or is_public(own) else address_towards(other)


class _Meeting(threading.Thread):
    """Has all ranks agree on a run's name and connect, in a thread that outlives an interrupt.

    Args:
        given: the process group.
        number: the run's number, as this rank counts; all take rank 0's.

    Attributes:
        awaited: a rank that has not come yet; `ALL` once all have, and are connecting.
    """

    def __init__(self, given: Any, number: int) -> None:
        super().__init__(name="thinwire-meeting", daemon=True)
        self._given, self._store = given, store_of(given)
        self._ranks = dist.get_process_group_ranks(given)
        self._timeout: timedelta = timeout_of(given) or DEFAULT
        if given.name() == "nccl" and self._timeout == NCCL_DEFAULT:
            # A round may wait for the slowest rank's local steps, and for a slow link.
            self._timeout = DEFAULT
        self.over = threading.Event()
        self.number, self.run_name, self.awaited = number, "", 0
        self.lanes: Lanes | None = None
        self.error: Exception | None = None

    def run(self) -> None:
        """Meets and connects to the other ranks, in the thread; keeps any error in `error`."""
        try:
            # NCCL has one queue for each pair of ranks, and no tags: ranks cannot meet over it.
            options = self._meet_over_gloo() if self._given.name() == "gloo" else self._meet()
            self.awaited = ALL
            board = Board(self._store, f"thinwire/{self.run_name}")
            self.lanes = connect(board, self._given.rank(), self._ranks, options, self._timeout)
        except Exception as error:
            self.error = error
        finally:
            self.over.set()

    def finish(self, making: Progress, hard: timedelta | None, look: Callable[[], None]) -> None:
        """Waits until all ranks have come; raises an error that says why they do not."""
        began, warned = time.monotonic(), False
        most = float("inf") if hard is None else hard.total_seconds()
        while not self.over.wait(min(GLANCE, most)):
            waited = time.monotonic() - began
            if making.ended:
                raise TransportError(making.problem)
            if waited >= most:
                why = "it has not made this LocalSGD" if self.awaited != ALL else "no connection"
                raise RoundTimeout(self.awaited, why)
            if self.awaited == ALL:
                # All have come. Whoever checks on this wait would only keep the store busy.
                making.wait = None
                continue
            look()
            if waited >= LATE and not warned:
                warned = True
                log_warning(
                    "waiting",
                    "rank %d makes a LocalSGD, and has waited %.0f s for rank %d to make it too%s",
                    making.rank, waited, self.awaited,
                    ". Check that its command begins with `thinwire run`" * bool(command_options()),
                )  # fmt: skip
        if self.error is not None:
            raise self.error
        if making.problem:
            # The others have received the same error, and came for the next run.
            raise TransportError(making.problem)

    def _meet(self) -> Any:
        """Agrees on the name in the store; returns the options of the new group."""
        given, rank = self._given, self._given.rank()
        own = [self.number, own_address(self._store)]
        self.run_name, each = or_peer_lost(
            ALL, meet, self._store, rank, given.size(), os.urandom(NAME).hex(), self._timeout, own,
            lambda rank: setattr(self, "awaited", rank),
        )  # fmt: skip
        self.number = each[0][0]
        if interface := os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]:
            return new_gloo_options(self._timeout, interface=interface)
        address = reachable(each[rank][1], (address for _, address in each))
        return new_gloo_options(self._timeout, **({"hostname": address} if address else {}))

    def _meet_over_gloo(self) -> Any:
        """Agrees on the name in the given group, which notices a rank that has died."""
        given, mark = self._given, MARK.to_bytes(2, "little")
        others, word = range(1, given.size()), host.empty(2 * NAME, torch.uint8)
        signs = [torch.full_like(word[:1], mark[0]) for _ in others]
        if given.rank() == 0:
            self._each(others, given.recv, signs)
            # A random name: numbers could differ after a rank was interrupted.
            chosen = mark + os.urandom(NAME - len(mark)) + self.number.to_bytes(NAME, "little")
            word.copy_(torch.frombuffer(bytearray(chosen), dtype=torch.uint8))
            self._each(others, given.send, [word for _ in others])
        else:
            self._each([0], given.send, signs[:1])
            self._each([0], given.recv, [word])
        chosen = bytes(word.tolist())
        older = [rank for rank, sign in zip(others, signs, strict=True) if sign != mark[0]]
        if older := older if chosen.startswith(mark) else [0]:
            raise ConfigError(
                f"rank {older[0]} differs from rank {given.rank()} in the version of thinwire: it "
                "has an older one; install one version everywhere"
            )
        self.run_name = chosen[:NAME].hex()
        self.number = int.from_bytes(chosen[NAME:], "little")
        # The options hold the timeout and the network device, which can serve many groups.
        return gloo_options(given)

    def _each(self, ranks: Iterable[int], call: Any, words: list[Tensor]) -> None:
        works = [
            (rank, or_peer_lost(rank, call, [word], rank, MEETING))
            for rank, word in zip(ranks, words, strict=True)
        ]
        for rank, work in works:
            self.awaited = rank
            or_peer_lost(rank, work.wait)


def init_process_group(backend: str = "gloo", timeout: timedelta = timedelta(minutes=30)) -> None:
    """Makes the default process group of workers that `torchrun` has just started or restarted.

    Like `torch.distributed.init_process_group`, but safe with `torchrun --max-restarts`. With torch
    2.13 restarted workers share the store of the stopped ones, and may find addresses there at
    which nobody listens any more. Here they first agree on a new name.

    Args:
        backend: the group's backend.
        timeout: the longest that any wait of the group may last; a stopped rank is noticed no
            sooner.

    Raises:
        TransportError: not all workers came.
    """
    # Imported here, since not every build of torch has these.
    from torch.distributed.distributed_c10d import PrefixStore
    from torch.distributed.rendezvous import rendezvous

    store, rank, N = next(rendezvous("env://", timeout=timeout))
    name, _ = meet(store, rank, N, os.urandom(NAME).hex(), timeout)
    dist.init_process_group(
        backend,
        store=PrefixStore(f"thinwire/{name}", store),
        rank=rank,
        world_size=N,
        timeout=timeout,
    )
    LINES.keep_alive()
