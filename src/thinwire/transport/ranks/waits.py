"""Tracks which rank waits for which, logs late ranks, and ends deadlocked waits.

If one rank steps two LocalSGDs in another order than the next, each waits for a frame that the
other sends only after it has received its own: for ever. No rank can see that alone. So a rank that
has waited for a second writes into the store that all ranks share what it waits for, and how far it
is in each of its runs. Then it checks whether a chain of such waits leads back to itself.

Such a chain is certain proof, however slow the network: frames on their way count as sent. For the
first of these waits to end, a rank would have had to continue before its own wait had ended. That
holds if one thread runs all rounds of a process. Other processes write nothing, and wait until
their group's timeout.
"""

from __future__ import annotations

import json
import logging
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from statistics import median
from typing import Any, Literal
from weakref import WeakKeyDictionary, WeakSet

import torch.distributed as dist

from thinwire.base.private_apis.torch import default_store
from thinwire.base.warning import log_warning
from thinwire.base.watch import WINDOW, Deadline
from thinwire.errors import ALL
from thinwire.transport.ranks.barriers import ANSWER, Barriers, Call, current_collective, listed
from thinwire.transport.ranks.lanes import Lanes
from thinwire.transport.ranks.lines import LINES

LOG = logging.getLogger("thinwire")
Kind = Literal["made", "posted", "asked", "joined"]
Wait = tuple[Kind, int, int]
"""A wait, as (kind, rank, number): it ends when that rank's count of that kind reaches the number.
The rank may be `ALL`, for all other ranks."""
Record = dict[str, Any]
"""The JSON record of its waits that a rank writes into the store."""

TICK = 1.0
"""Seconds between two checks."""
SURE = 2
"""How many checks must find a chain: after an error has ended a wait, one may still see it."""
GRACE = 2
"""The number of further checks before the wait is ended. By then all ranks of the chain have found
it, so none believes that a rank which closes its connections was lost."""
LONG = 30.0
"""Seconds after which any wait is logged; it is logged again each time its duration doubles."""


@dataclass(eq=False)
class Progress:
    """The communication counters of one run in this process, and its current wait.

    Args:
        run: the run's name, the same on all ranks.
        place: a description, for the log, of what this rank does while it waits in the run.
        rank: this worker's rank in the run's group.
        ranks: for each worker of that group, its global rank.
        lanes: the run's own connections, which are closed to end a wait; None if it has none.

    Attributes:
        made: the number of runs that this rank has begun to make.
        posted: the number of frames sent, by receiver.
        asked: the number of frames asked for, by sender.
        joined: the number of all-reduces joined.
        wait: the current wait, or None.
        thread: the thread that ran the last round.
        problem: why `wait` will never end, in words; empty while it may.
        ended: whether the wait was ended for that reason.
    """

    run: str
    place: str
    rank: int
    ranks: list[int]
    lanes: Lanes | None = None
    made: int = 0
    posted: Counter[int] = field(default_factory=Counter)
    asked: Counter[int] = field(default_factory=Counter)
    joined: int = 0
    wait: Wait | None = None
    thread: int = field(default_factory=threading.get_ident)
    problem: str = ""
    ended: bool = False
    _seen: Wait | None = None
    _found: int = 0
    _waited: float = 0.0
    _named: float = 0.0
    _longest: float = 0.0

    def counts(self) -> Record:
        """Returns the run's counters, with peers keyed by global rank."""
        return {
            "made": self.made,
            "posted": {self.ranks[rank]: n for rank, n in self.posted.items()},
            "asked": {self.ranks[rank]: n for rank, n in self.asked.items()},
            "joined": self.joined,
        }

    def is_late(self) -> bool:
        """Returns whether the run still waits for what it waited for at the last check."""
        wait, before = self.wait, self._seen
        self._seen = wait
        if wait is not None and wait is before:
            self._name_long(wait)
            return True
        self._found, self._waited, self._named = 0, 0.0, 0.0
        if not self.ended:
            self.problem = ""
        return False

    def _name_long(self, wait: Wait) -> None:
        self._waited += TICK
        if self._waited < max(LONG, 2 * self._named):
            return
        # On a slow link every round may take this long: that is a warning only the first time.
        mild = self._waited <= self._longest
        self._named, self._longest = self._waited, max(self._longest, self._waited)
        own = self.ranks[self.rank]
        whom = [r for r in self.ranks if r != own] if wait[1] == ALL else [self.ranks[wait[1]]]
        log_warning(
            "waiting", "rank %d %s, and has waited %.0f s for %s%s", own, self.place, self._waited,
            listed(whom), self._of_line(whom[0]), mild=mild,
        )  # fmt: skip

    def _of_line(self, rank: int) -> str:
        """Returns whether the link explains a wait, as the end of a sentence."""
        if self.lanes is None or not self.lanes.peers.addresses:
            return ""
        fault = LINES.fault(self.lanes.peers, rank)
        return f": {fault}" if fault else ". All machines answer, so a rank or the link is slow"

    def judge(self, problem: str) -> None:
        """Records why this wait is deadlocked, or "" if it is not; ends it once that is certain."""
        if self.wait is not self._seen:
            return
        if not problem and not self.problem:
            self._found = 0
            return
        self._found += 1
        if self._found == SURE:
            self.problem = problem
        if self._found < SURE + GRACE or self.ended:
            return
        self.end()

    def end(self) -> None:
        """Ends this run's waits, in whatever thread, by closing its connections."""
        self.ended = True
        if self.lanes is not None:
            self.lanes.close()


class Waits:
    """Watches the waits of this process's runs, and compares them with other processes' records.

    Args:
        store: the store that all processes share.
        rank: this process's global rank.
        size: the number of processes.

    Attributes:
        unequal: why the ranks' loops may be at different steps, and the way out; else "".
    """

    def __init__(self, store: Any, rank: int, size: int = 1) -> None:
        self._store, self._rank, self._size = store, rank, size
        self.unequal, self._stands = "", False
        self._barriers = Barriers(store, rank, size)
        self._runs: WeakSet[Progress] = WeakSet()
        self._threads: set[int] = set()
        self._written: Wait | None = None
        self._lock = threading.Lock()
        self._looks = False
        self._marked: Call | None = None
        self._marks = count()
        self._consulting: threading.Thread | None = None

    def add(self, progress: Progress) -> None:
        """Checks this run's waits for as long as it exists."""
        with self._lock:
            self._runs.add(progress)
            self._start()

    @contextmanager
    def marked(self, place: str) -> Iterator[None]:
        """Watches a `with` block like a collective; of nested blocks, the log names the outer."""
        with self._lock:
            if outermost := self._marked is None:
                self._marked = place, next(self._marks)
            self._start()
        try:
            yield
        finally:
            if outermost:
                self._marked = None

    def _start(self) -> None:
        if not self._looks:
            self._looks = True
            threading.Thread(target=self._watch, name="thinwire-waits", daemon=True).start()

    def look(self) -> None:
        """Logs long waits, and checks for each waiting run whether it is deadlocked."""
        runs = list(self._runs)
        self._threads |= {progress.thread for progress in runs}
        late = [progress for progress in runs if progress.is_late()]
        if self._consulting is not None and self._consulting.is_alive():
            return
        if not late:
            self._consult(late, runs)
            return
        # If its link is dead, the store answers nothing; long waits must be logged all the same.
        self._consulting = threading.Thread(
            target=self._try_to_consult, args=(late, runs), name="thinwire-store", daemon=True
        )
        self._consulting.start()
        self._consulting.join(ANSWER)

    def _try_to_consult(self, late: list[Progress], runs: list[Progress]) -> None:
        # The process with the store has ended; a rank that waits for it gets the backend's error.
        with suppress(RuntimeError):
            self._consult(late, runs)

    def _consult(self, late: list[Progress], runs: list[Progress]) -> None:
        # A run names its own waits.
        self._barriers.look(None if late else self._marked or current_collective(), TICK, LONG)
        self.withdraw()
        if len(self._threads) > 1:
            return
        self._note_collective(runs)
        for progress in late:
            if (wait := progress.wait) is None:
                continue
            own = json.dumps(self._record(progress, wait, runs))
            if self._written is not wait:
                self._store.set(_key(self._rank), own)
                self._written = wait
            chain = closed_chain(self._rank, _Records(self._store, self._rank, own))
            progress.judge(_in_words(chain) if chain else "")

    def _note_collective(self, runs: list[Progress]) -> None:
        """Lets ranks that wait in a round for this one see that it is blocked in a collective.

        That is no proof: the collective may be of other ranks, or slow. So it counts only after a
        long time, and only if the ranks are known to count their steps differently.
        """
        place = self._barriers.place_after(2 * LONG) if self.unequal else None
        if place is not None and not self._stands:
            record = {
                "place": f"is {place}", "run": "", "kind": "collective", "why": self.unequal,
                "for": [rank for rank in range(self._size) if rank != self._rank],
                "runs": {progress.run: progress.counts() for progress in runs},
            }  # fmt: skip
            self._store.set(_key(self._rank), json.dumps(record))
        elif place is None and self._stands:
            self._store.set(_key(self._rank), "null")
        self._stands = place is not None

    def withdraw(self) -> None:
        """Removes this rank's record from the store if the wait that it describes is over."""
        written = self._written
        if written is not None and all(p.wait is not written for p in list(self._runs)):
            self._written = None
            # If the process with the store has ended, nobody can read the record.
            with suppress(RuntimeError):
                self._store.set(_key(self._rank), "null")

    def _record(self, late: Progress, wait: Wait, runs: list[Progress]) -> Record:
        kind, rank, number = wait
        others = [r for r in late.ranks if r != self._rank]
        return {
            "place": late.place, "run": late.run, "kind": kind, "number": number,
            "for": others if rank == ALL else [late.ranks[rank]],
            "runs": {progress.run: progress.counts() for progress in runs},
        }  # fmt: skip

    def _watch(self) -> None:
        while self._is_needed():
            time.sleep(TICK)
            try:
                self.look()
            except RuntimeError as error:
                # The process with the store has ended; a rank that waits for it gets the backend's
                # error.
                LOG.debug("rank %d cannot read what others wait for: %s", self._rank, error)

    def _is_needed(self) -> bool:
        with self._lock:
            runs = any(p.lanes is not None or p.wait is not None for p in self._runs)
            # The store's record of a wait must be withdrawn, too.
            written = self._written is not None or self._barriers.written
            self._looks = runs or self._marked is not None or written
            return self._looks


class _Records(dict[int, "Record | None"]):
    """The records of all ranks; each is read from the store when it is first used."""

    def __init__(self, store: Any, rank: int, own: str) -> None:
        super().__init__({rank: json.loads(own)})
        self._store = store

    def __missing__(self, rank: int) -> Record | None:
        # `get` would wait for a key that does not exist.
        there = self._store.check([_key(rank)])
        self[rank] = json.loads(self._store.get(_key(rank))) if there else None
        return self[rank]


def closed_chain(rank: int, records: dict[int, Record | None]) -> list[tuple[int, Record]]:
    """Returns a cycle of ranks in which each waits in vain for the next, or [] if there is none.

    Args:
        rank: the rank to start from; it is in the cycle, or waits for a rank that is.
        records: each rank's record, None for a rank that has written nothing.

    Example:
        >>> def waits(run, other):
        ...     posted = {"posted": {}}
        ...     wait = {"run": run, "kind": "posted", "number": 1, "for": [other]}
        ...     return {**wait, "runs": {"a": posted, "b": posted}}
        >>> [rank for rank, _ in closed_chain(0, {0: waits("a", 1), 1: waits("b", 0)})]
        [0, 1]
        >>> closed_chain(0, {0: waits("a", 1), 1: None})
        []
    """
    path: list[tuple[int, Record]] = []
    free: set[int] = set()

    def follow(rank: int, record: Record) -> bool:
        path.append((rank, record))
        for other in record["for"]:
            theirs = records[other]
            if theirs is None or other in free or not _in_vain(rank, record, theirs):
                continue
            on_path = [r for r, _ in path]
            if other in on_path:
                del path[: on_path.index(other)]
                return True
            if follow(other, theirs):
                return True
        path.pop()
        free.add(rank)
        return False

    first = records[rank]
    return path if first is not None and follow(rank, first) else []


def _in_vain(rank: int, waits: Record, other: Record) -> bool:
    """Returns whether the other rank had not done what this one waits for when it began to wait."""
    if waits["kind"] == "collective":
        return bool(other["kind"] != "collective")
    kind, counts = waits["kind"], other["runs"].get(waits["run"])
    if counts is None:
        # It has ended that run, and all that it sent there is on its way; or it never made it.
        return bool(kind == "made")
    reached = counts[kind]
    return bool(
        (reached.get(str(rank), 0) if isinstance(reached, dict) else reached) < waits["number"]
    )


def _in_words(chain: list[tuple[int, Record]]) -> str:
    # All ranks of the chain give the same message, whichever has found it.
    first = chain.index(min(chain, key=lambda link: link[0]))
    chain = [*chain[first:], *chain[:first]]
    waits = (
        f"rank {rank} {record['place']} and waits for rank {other}"
        for (rank, record), (other, _) in zip(chain, [*chain[1:], chain[0]], strict=True)
    )
    if why := next((record["why"] for _, record in chain if "why" in record), ""):
        return f"these ranks wait for each other: {'; '.join(waits)}. {why}"
    return (
        f"these ranks would wait for each other forever: {'; '.join(waits)}. Make and step your "
        "LocalSGDs in the same order on all ranks. To continue from here, create them again, since "
        "their connections are closed"
    )


def _key(rank: int) -> str:
    return f"thinwire/waits/{rank}"


_WAITS: WeakKeyDictionary[Any, Waits] = WeakKeyDictionary()


def waits_of_this_process() -> Waits:
    """Returns the `Waits` of this process, in its default process group."""
    world = dist.group.WORLD
    if world not in _WAITS:
        _WAITS[world] = Waits(default_store(), dist.get_rank(), dist.get_world_size())
    return _WAITS[world]


class Watchdog:
    """Times rounds, and names the rank that a late one waits for, while it still runs.

    Args:
        rank: this worker's rank.
        deadline: when a round is late.
        awaited: returns the rank that this one waits for, if any.
        clock: returns the current time in seconds.
        inside: like `awaited`, but among the ranks that hold a replica together with this one.

    Attributes:
        past: the durations of the recent rounds, in seconds.
    """

    def __init__(
        self,
        rank: int,
        deadline: Deadline,
        awaited: Callable[[], int | None],
        clock: Callable[[], float] = time.monotonic,
        inside: Callable[[], int | None] = lambda: None,
    ) -> None:
        self.rank, self.deadline, self.awaited, self.clock = rank, deadline, awaited, clock
        self.inside = inside
        self.past: deque[float] = deque(maxlen=WINDOW)

    @contextmanager
    def over(self, round: int) -> Iterator[None]:
        """Times a `with` block as round number `round`, and logs a warning if it is late."""
        began, limit = self.clock(), self.deadline.limit(self.past)
        complain = partial(self.complain, round, began, limit or 0.0)
        timer = None if limit is None else repeated(complain, limit)
        try:
            yield
            self.past.append(self.clock() - began)
        finally:
            if timer is not None:
                timer.set()

    def complain(self, round: int, began: float, limit: float) -> None:
        """Logs that this round is late, and for which rank this one waits."""
        source = self.awaited()
        near = self.inside()
        whom = "nobody: it computes" if near is None else f"rank {near} of its own site"
        whom = whom if source is None else f"rank {source}"
        whom = "all others (the engine does not say which)" if source == ALL else whom
        log_warning(
            "waiting",
            "rank %d, round %d is late: %.1f s so far, usually %.1f s, deadline %.1f s; "
            "this rank waits for %s",
            self.rank, round, self.clock() - began, median(self.past), limit, whom,
        )  # fmt: skip


@contextmanager
def waiting(place: str) -> Iterator[None]:
    """Logs a warning if a `with` block that waits for all ranks of the default group takes long.

    A collective is seen without this only while a run exists, and only if it blocks: with NCCL the
    wait comes later, when its result is read.

    Args:
        place: where this rank is, such as "in Lightning's barrier()".
    """
    with waits_of_this_process().marked(place) if dist.is_initialized() else nullcontext():
        yield


def note_unequal_steps(why: str) -> None:
    """Makes a long wait between a round and a collective of the program an error, with `why`."""
    if dist.is_available() and dist.is_initialized():
        waits_of_this_process().unequal = why


def repeated(call: Callable[[], None], seconds: float) -> threading.Event:
    """Calls a function after `seconds`, then at doubling intervals; returns an event to stop it."""
    over = threading.Event()

    def wait() -> None:
        patience = seconds
        while not over.wait(patience):
            call()
            patience *= 2

    threading.Thread(target=wait, name="thinwire-watchdog", daemon=True).start()
    return over
