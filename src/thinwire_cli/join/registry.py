"""A run's records in its store: who may start, who is alive, and whether the run is done.

    machines/run                the number of machines and a random seed, which names the run
    machines/tried/2            machine 2 has called
    machines/starts/2/3         machine 2 was admitted for the third time
    machines/records/2.3.17.1   the 17th record of that start; its news have changed once
    machines/records/stop       `thinwire stop` was called
    machines/history/2.3.17     its steps and losses over time

No store can replace an object safely, so each record is a new one, and older ones are removed. One
listing then shows who is alive and whose news have changed, and no clocks are compared.

Up to format 6 a run has no records, and `machines/ended/2` says that machine 2 has finished.
"""

from __future__ import annotations

import json
import re
import secrets
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TypeVar

from thinwire.base.log import LOG
from thinwire.base.store import EncryptedStore, Store, lasts
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError
from thinwire_cli.join.heartbeat import ENDED, Heartbeat, Point, finisher, read_history

R = TypeVar("R")
HEARTBEAT_INTERVAL = 2.0
"""Seconds between two records of a machine."""
TAKEOVER_TIMEOUT = 8.0
"""Seconds without a new record after which a machine's number is free."""
PATIENCE = 300.0
"""Seconds for which a machine waits at its start for a listener, or for machine 0."""
ASKS = 3.0
"""Seconds for which a listener with an empty folder waits for a machine that has the run."""
RUN, HEARTBEATS, HISTORY = "machines/run", "machines/records", "machines/history"
TRIED, STOP = "machines/tried", "stop"
TRAINED = "run.json"
"""Exists once some machine has begun to train; see `bucket/layout.py`, which imports torch."""
NEW_RUN = "For a new run, remove its folder, or name another with --join"
_NAME = re.compile(r"(\d{1,5})\.(\d{1,9})\.(\d{1,12})(?:\.(\d{1,9}))?")


@dataclass
class Seen:
    """The newest record of a machine, as one reader has seen it.

    Args:
        record: its content; step and loss may be older than its name.
        version: start, beat and count of changes in its name.
        at: the reader's `watched` when that name was new; None if it was there at the first look.
    """

    record: Heartbeat
    version: tuple[int, int, int]
    at: float | None


class Registry:
    """The records of a run, for one reader.

    Args:
        store: where the run is kept.
        machines: how many it must have; None takes the run's number.

    Attributes:
        seed: the run's, once `open` or `find` has returned.
        seen: by machine.
        names: those of all records at the last look.
        stop: whether `thinwire stop` was called.
        has_strangers: whether the last look has found a record of another run.
        watched: seconds for which it has been looking, without those in which the store was away.
    """

    def __init__(self, store: Store, machines: int | None = None) -> None:
        self.store, self.N, self.seed = store, machines or 0, 0
        self.seen: dict[int, Seen] = {}
        self.names: set[str] = set()
        self.stop = self.has_strangers = self._reached = False
        self.watched, self._looked = 0.0, 0.0

    # The run.

    def open(self, machine: int, creates: bool | None) -> int:
        """Returns the run's seed, once the place has a run.

        Args:
            machine: this one.
            creates: whether it creates the run; None if all may, as far as the store allows.

        Raises:
            ConfigError: the place cannot be reached, or its run has another key or size.
        """
        store, began = self.store, time.monotonic()
        if (seed := self.find()) is None and self.call(self._holds_another_run):
            raise ConfigError(f"{store} holds a run that did not begin with --join. {NEW_RUN}")
        if creates is None:
            creates = self.call(lambda: store.probe(f"{TRIED}/{machine}")) or machine == 0
            if seed is None and not creates:
                LOG.info("%s has no conditional writes, so this machine waits for machine 0", store)
        elif seed is None and store.restarts:
            self.call(lambda: store.create(f"{TRIED}/{machine}", b""))
        # If only the records name the run, its own object is put back.
        is_named = self.call(lambda: "run" in store.names("machines"))
        if not is_named and (creates or seed is not None):
            seed = secrets.randbits(31) if seed is None else seed
            own = json.dumps({"machines": self.N, "seed": seed}).encode()
            self.call(lambda: store.create(RUN, own))
        while (seed := self.find()) is None:
            if time.monotonic() - began > PATIENCE:
                raise ConfigError(f"no run has appeared in {store}: start machine 0 first")
            time.sleep(HEARTBEAT_INTERVAL / 8)
        if seed != self.seed:
            self.seed, self.seen = seed, {}
        return seed

    def ask_callers(self, machine: int) -> bool:
        """Returns whether a caller brings a run to an empty listener, which may replace another."""
        if self.find() is not None:
            return False
        end, others = time.monotonic() + ASKS, {str(m) for m in range(self.N) if m != machine}
        while self.find() is None:
            if time.monotonic() > end or others <= {*self.call(lambda: self.store.names(TRIED))}:
                return False
            time.sleep(HEARTBEAT_INTERVAL / 20)
        return True

    def _holds_another_run(self) -> bool:
        if TRAINED not in self.store.names(""):
            return False
        # In a store that lets old objects expire, `RUN` may be gone while the run goes on.
        return not self.store.names("machines")

    def find(self, patience: float | None = None) -> int | None:
        """Returns the seed of the run in the store; None if there is none."""
        return self.call(self.stored_seed, patience)

    def stored_seed(self) -> int | None:
        """Like `find`, but with a single try."""
        store = self.store
        try:
            if "run" not in store.names("machines") or (text := store.get(RUN)) is None:
                return None if store.restarts else self._seed_of_records()
        except ConfigError:
            if not isinstance(store, EncryptedStore) or store.restarts:
                raise
            raise ConfigError(
                f"the run in {store} began with another key than {store.key.name}, or with none: "
                f"give all machines the same --key. {NEW_RUN}"
            ) from None
        try:
            run = json.loads(text)
            N, seed = int(run["machines"]), int(run["seed"])
        except (ValueError, LookupError, TypeError, OverflowError, RecursionError):
            N = seed = 0
        if not 0 < N < 1 << 16:
            raise ConfigError(
                f"{store}: {RUN} is encrypted or damaged; give the run's --key. {NEW_RUN}"
            )
        if (self.N or N) != N:
            raise ConfigError(
                f"--machine gives {self.N} machines, but the run in {store} has {N} machines: "
                f"give --machine I/{N}. {NEW_RUN}"
            )
        self.N = N
        return seed

    def _seed_of_records(self) -> int | None:
        """Returns the seed that the records name: in some stores old objects expire."""
        newest = _newest(self.store.names(HEARTBEATS), self.N or 1 << 16)
        for _, name in newest.values():
            if (record := Heartbeat.read(self.store.get(f"{HEARTBEATS}/{name}"))) is not None:
                self.N = self.N or 1 + max(newest)
                return record.run
        return None

    # Reading.

    def look(self, whole: bool = False) -> None:
        """Reads the records whose news have changed; with `whole`, all new ones."""
        names, is_first = self.store.names(HEARTBEATS), not self._looked
        now = time.monotonic()
        self.watched += 0.0 if is_first else min(now - self._looked, 2 * HEARTBEAT_INTERVAL)
        self._looked, self.names, self.has_strangers = now, {*names}, False
        for machine, (version, name) in _newest(names, self.N).items():
            old = self.seen.get(machine)
            is_new = old is None or old.version != version
            if old is not None and not whole and old.version[::2] == version[::2]:
                record: Heartbeat | None = old.record
            else:
                record = Heartbeat.read(self._get(f"{HEARTBEATS}/{name}"))
            if record is not None and record.run != self.seed:
                self.has_strangers = True
            elif record is not None:
                at = self.watched if is_new or old is None else old.at
                self.seen[machine] = Seen(record, version, None if is_first else at)
        self.stop = STOP in names and self._get(f"{HEARTBEATS}/{STOP}") == self._request()

    def _get(self, name: str) -> bytes | None:
        try:
            return self.store.get(name)
        except ConfigError:
            return None  # Somebody without the key has written it.

    def silent_for(self, machine: int) -> float:
        """Returns the seconds for which this reader has seen no new record of a machine."""
        return self.watched - (self.seen[machine].at or 0.0)

    def records(self, silence: float) -> dict[int, Heartbeat]:
        """Returns all records; a machine that should write, and has not for so long, is silent."""
        return {
            m: replace(seen.record, state="silent")
            if seen.record.state not in ENDED and self.silent_for(m) > silence
            else seen.record
            for m, seen in sorted(self.seen.items())
        }

    def alive(self, machines: Iterable[int], seconds: float, every: bool = False) -> list[int]:
        """Watches for up to so many seconds, and returns those machines that write a record.

        It returns at the first of them, or with `every` when all have.
        """
        machines, began = list(machines), self.watched
        while True:
            seen = {
                m: s for m in machines if (s := self.seen.get(m)) and s.record.state not in ENDED
            }
            alive = [m for m, each in seen.items() if each.at is not None and each.at > began]
            if len(alive) >= (len(seen) if every else min(1, len(seen))):
                return alive
            if self.watched - began >= seconds:
                return alive
            time.sleep(HEARTBEAT_INTERVAL / 8)
            self.call(self.look)

    def finisher(self) -> int | None:
        """Returns a machine that has finished the run; None if the run is not done."""
        records = {machine: seen.record for machine, seen in self.seen.items()}
        if not records:
            ended = (int(name) for name in self.store.names("machines/ended") if name.isdecimal())
            return min(ended, default=None)
        if not any(record.state == "finished" for record in records.values()):
            return None
        self.look(whole=True)
        records = {machine: seen.record for machine, seen in self.seen.items()}
        return finisher(records, TRAINED in self.store.names(""))

    def histories(self, machines: Iterable[int]) -> dict[int, list[Point]]:
        """Returns the history of each of these machines."""
        found: dict[int, list[Point]] = {machine: [] for machine in machines}
        for _ in range(2):  # Its writer may have replaced one meanwhile.
            for machine, (_, name) in _newest(self.store.names(HISTORY), self.N).items():
                if found.get(machine) == []:
                    found[machine] = read_history(self._get(f"{HISTORY}/{name}"))
        return found

    # Writing.

    def admit(self, machine: int) -> int:
        """Takes a machine's number, and returns how often it has been started with this time.

        Raises:
            ConfigError: another launcher has it.
        """
        store, starts = self.store, f"machines/starts/{machine}"
        taken = ConfigError(
            f"machine {machine} of the run in {store} is running already: give this one "
            "another number with --machine, or stop that one"
        )
        before = [int(n) for n in self.call(lambda: store.names(starts)) if n.isdecimal()]
        self.call(self.look)
        if self.alive([machine], TAKEOVER_TIMEOUT):
            raise taken
        start = 1 + max([0, *before, *(v[0] for v, _ in _all(self.names, machine))])
        # Of two that start at once, neither has seen a record of the other.
        if not self.call(lambda: store.create(f"{starts}/{start}", b"")):
            raise taken
        with suppress(Exception):
            store.remove(f"{starts}/{number}" for number in sorted(before)[:-2])
        return start

    def write(self, folder: str, machine: int, version: tuple[int, ...], data: bytes) -> str:
        """Stores a machine's record or history, and removes older ones; returns its name."""
        name = ".".join(map(str, (machine, *version)))
        self.store.create(f"{folder}/{name}", data)
        there = self.names if folder == HEARTBEATS else self.store.names(folder)
        older = sorted(each for each in _all(there, machine) if each[0] < version)
        # One stays: a listing may miss both a new name and one that is being removed.
        with suppress(Exception):
            self.store.remove(f"{folder}/{old}" for _, old in older[:-1])
        return name

    def ask_to_stop(self) -> None:
        """Tells all machines to end after a last round."""
        self.store.remove([f"{HEARTBEATS}/{STOP}"])
        self.store.create(f"{HEARTBEATS}/{STOP}", self._request())

    def continue_run(self) -> None:
        """Takes back the request to stop."""
        self.store.remove([f"{HEARTBEATS}/{STOP}"])
        self.stop = False

    def _request(self) -> bytes:
        return f"stop run {self.seed}".encode()

    # A store that has lost the run.

    def copy_into(self, copy: dict[str, bytes]) -> None:
        """Adds the small objects that a new machine needs to find its place in the run."""
        store = self.store
        phases = [f"machines/phases/{name}" for name in store.names("machines/phases")]
        folders = ("machines/speeds", "machines/plans", "machines/ranks", *phases)
        inside = [f"{folder}/{name}" for folder in folders for name in store.names(folder)]
        for name in (*inside, RUN):
            if name not in copy and (data := self._get(name)):
                copy[name] = data

    def is_bare(self) -> bool:
        """Returns whether a machine has named the run again, and what `copy_into` takes is lost."""
        return {"run", "ranks"} & {*self.store.names("machines")} == {"run"}

    def refill(self, copy: dict[str, bytes]) -> bool:
        """Puts this run in the place of none, or of one that has not trained; returns if it has."""
        store = self.store
        names = (name for _, name in _newest(store.names(HEARTBEATS), 1 << 16).values())
        records = filter(
            None, (Heartbeat.read(self._get(f"{HEARTBEATS}/{name}")) for name in names)
        )
        if any(r.run != self.seed and (r.reached or r.holds) for r in records):
            return False
        for machine, seen in self.seen.items():
            if seen.record.state == "finished":  # Nobody else will say so again.
                self.write(HEARTBEATS, machine, seen.version, seen.record.to_bytes())
        # The run's name comes last: other launchers start their commands again when they see it.
        for name in sorted(copy, key=lambda name: name == RUN):
            if self._get(name) != copy[name]:
                store.remove([name])
                store.create(name, copy[name])
        return True

    def call(self, call: Callable[[], R], patience: float | None = None) -> R:
        """Calls the store, again if it may only be away; raises a ConfigError if that fails."""
        store, began, warned = self.store, time.monotonic(), False
        patience = PATIENCE if patience is None else patience
        while True:
            try:
                result, self._reached = call(), True
                return result
            except ConfigError:
                raise
            except Exception as error:
                # The error itself is not passed on: its text may hold a password.
                why, lasting = store.explain(error), lasts(error)
            if lasting or not (store.restarts or self._reached):
                raise ConfigError(f"{store} cannot be used: {why}. Check its name and your rights")
            if (warned or not patience) and time.monotonic() - began >= patience:
                advice = "the address, that the listener still runs, and that its port is open"
                raise ConfigError(
                    f"{store} cannot be reached ({why}). Check "
                    f"{advice if store.restarts else 'it with `thinwire doctor`'}"
                )
            if not warned:
                # Machines may start in any order, so the listener need not be there yet.
                log_warning(
                    "unreachable", "%s does not answer (%s); waiting up to %g s",
                    store, why, patience, mild=not self._reached,
                )  # fmt: skip
            warned = True
            time.sleep(HEARTBEAT_INTERVAL / 4)
            store.renew()


Named = tuple[tuple[int, int, int], str]


def _parsed(names: Iterable[str]) -> Iterable[tuple[int, Named]]:
    for found in filter(None, map(_NAME.fullmatch, names)):
        yield int(found[1]), ((int(found[2]), int(found[3]), int(found[4] or 0)), found[0])


def _all(names: Iterable[str], machine: int) -> list[Named]:
    return [named for number, named in _parsed(names) if number == machine]


def _newest(names: Iterable[str], N: int) -> dict[int, Named]:
    return {machine: named for machine, named in sorted(_parsed(names)) if machine < N}
