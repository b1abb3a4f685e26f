"""A run's heartbeats in its store: who may start, who is alive, and whether the run is done.

    machines/run                the run object: the number of machines, and a random seed that
                                identifies the run
    machines/tried/2            machine 2 has contacted the store
    machines/starts/2/3         machine 2 was admitted for the third time
    machines/records/2.3.17.1   the 17th heartbeat of that start; its urgent fields changed once
    machines/records/stop       `thinwire stop` was called
    machines/records/stop.over  the run has continued since, in a store that deletes nothing; the
                                next request is then named stop-1
    machines/records/wanted     `thinwire export` waits for a machine that trains alone
    machines/deputy             this store stands in for the listener's; see failover.py
    machines/history/2.3.17     machine 2's steps and losses over time

A *heartbeat* is the status that a machine's launcher publishes. Its *urgent* fields are those that
other machines must see at once; see `Heartbeat`. The store *moves* whenever a different port begins
to serve the run: the listener's, or that of a *deputy*, which stands in for it; see failover.py.
`store.restarts` is true for a store that is reached through such a port.

No store can replace an object safely, so each heartbeat is a new object, and older ones are
removed. A single listing then shows which machines are alive, and whose urgent fields have changed.
The machines' clocks are never compared.

A run in format 6 or earlier has no heartbeats. There, `machines/ended/2` means that machine 2 has
finished.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from typing import Literal, NamedTuple

from thinwire.base.log import LOG
from thinwire.base.store import EncryptedStore, Store, lasts
from thinwire.base.system import REAL, System
from thinwire.base.warning import log_warning
from thinwire.cli.join.heartbeat import ENDED, Heartbeat
from thinwire.cli.join.history import Event, Point, read_events, read_history
from thinwire.coordination.machine.identity import KEEPS_SCRIPT_RNG, OWN_LOOP
from thinwire.errors import ConfigError

HEARTBEAT_INTERVAL = 2.0
"""Seconds between two heartbeats of a machine."""
IDLE_INTERVAL = 5.0
"""Seconds between two heartbeats of an idle machine, in an object store that bills each request."""
TAKEOVER_TIMEOUT = 8.0
"""Seconds without a new heartbeat after which a machine's number is free."""
SILENCE_TIMEOUT = 60.0
"""Seconds without a new heartbeat after which the other machines consider a machine gone."""
CONNECT_TIMEOUT = 300.0
"""Seconds for which a machine waits at its start for a listener, or for machine 0."""
RESTORE_TIMEOUT = 3.0
"""Seconds for which a listener with an empty folder waits for a machine that has the run."""
MOVE_SECONDS = 5.0
"""Seconds within which all machines that are running should have followed a move of the store."""
MAX_MACHINES = 1 << 16
RUN = "machines/run"
HEARTBEATS = "machines/records"
HISTORY = "machines/history"
TRIED = "machines/tried"
INPUTS = "machines/inputs"
STOP = "stop"
WANTED = "wanted"
STARTS = "machines/starts"
TRAINED = "run.json"
"""Exists once training has begun. Duplicated from `store/layout.py`, which imports torch."""
STATES = "states"
"""Holds the model of a run with synchronous steps; see `sync/state/states.py`."""
_STATE_NAME = re.compile(r"(\d{1,18})\.[0-9a-f]+")
_NAME = re.compile(r"(\d{1,5})\.(\d{1,9})\.(\d{1,12})(?:\.(\d{1,9}))?")


Numbering = Literal["user", "fixed", "elastic"]
"""How a run's machines get their numbers. "user": from `--machine`. "fixed": from the run, whose
size is set by `--machines`. "elastic": from the run, as machines come and go."""


class DataOptions(NamedTuple):
    """The data options that the first machine of a fixed run sets for all; see `JoinOptions`."""

    batch: str = "split"
    own_data: bool = False


class OtherSize(ConfigError):
    """The stored run's size, numbering or data options differ from what this machine expects."""


class Unreachable(ConfigError):
    """The store did not answer in time, but may answer later."""


class Version(NamedTuple):
    """The numbers that follow the machine number in a heartbeat's name.

    Args:
        start: how many times the machine has been started.
        beat: the number of heartbeats sent during that start.
        changes: the number of those heartbeats in which an urgent field changed.
    """

    start: int
    beat: int
    changes: int


@dataclass
class SeenHeartbeat:
    """The newest heartbeat of a machine, as one reader has seen it.

    Args:
        heartbeat: the heartbeat's content. Its step and loss may be older than `version`.
        version: the version in the newest heartbeat's name.
        first_seen_at: the value of `Registry.watched` when that name first appeared; None if the
            name was already there at the first poll.
    """

    heartbeat: Heartbeat
    version: Version
    first_seen_at: float | None


class Registry:
    """Reads and writes a run's heartbeats, and keeps one reader's view of them.

    A launcher calls `open`, then `admit` or `claim`, and then `poll` and `write` repeatedly. `poll`
    ignores heartbeats until `seed` is set. `poll`, `write` and most other methods try the store
    only once; wrap them in `call` to retry during an outage.

    Args:
        store: the store that holds the run.
        machines: the number of machines that the run must have; None accepts any number.
        system: provides the clock.
        numbering: the expected numbering scheme. If `machines` is None, the stored run's scheme is
            used. A reader that expects an elastic run also accepts a fixed run, since the run's
            first machine makes that choice.
        data: the data options to store if this reader creates a fixed run.

    Attributes:
        seed: the run's seed, once `open` has returned.
        seen: the newest heartbeat of each machine, by machine number.
        names: the names of all heartbeat objects at the last poll.
        stop: whether `thinwire stop` was called.
        has_other_run: whether the last poll has found a heartbeat of another run.
        watched: the seconds spent polling, excluding the time in which the store was unreachable.
    """

    def __init__(
        self,
        store: Store,
        machines: int | None = None,
        system: System = REAL,
        numbering: Numbering = "user",
        data: DataOptions = DataOptions(),  # noqa: B008
    ) -> None:
        self.numbering = numbering
        self.data = data
        self._takes_any_size = numbering == "elastic"
        self.store = store
        self.system = system
        self.N = machines or 0
        self.seed = 0
        self.seen: dict[int, SeenHeartbeat] = {}
        self.names: set[str] = set()
        self.stop = False
        self.has_other_run = False
        self.watched = 0.0
        self._polled_at: float | None = None
        self._has_reached_store = False
        # The value of `watched` at the last move of the store, and the versions seen by then.
        self._moved_at = -math.inf
        self._versions_at_move: dict[int, Version] = {}
        self._lost_with_store: set[int] = set()
        # The outdated heartbeats that the current store had when it took over.
        self._outdated: dict[int, Version] = {}

    @property
    def is_elastic(self) -> bool:
        """Whether machines may come and go."""
        return self.numbering == "elastic"

    @property
    def new_run(self) -> str:
        """The hint that tells the user how to start a new run."""
        if self.store.restarts:  # Naming a folder on a client would only leave the listener.
            return "For a new run, add --fresh to the listener's `thinwire run`"
        return "For a new run, pass --fresh with --listen, or name another folder with --join"

    # The run.

    def open(self, machine: int, creates: bool | None) -> int:
        """Finds, creates or waits for the run in the store, and returns its seed.

        Args:
            machine: this machine's number.
            creates: whether this machine creates a missing run. None lets any machine create it,
                or only machine 0 if the store has no conditional writes.

        Raises:
            ConfigError: the store cannot be reached, or its run has a different key or size.
        """
        store = self.store
        start_time = self.system.monotonic()
        seed = self.find()
        if seed is None and self.call(self._holds_bucket_run):
            raise ConfigError(f"{store} holds a run that did not begin with --join. {self.new_run}")
        if creates is None:
            is_exclusive = self.call(lambda: store.probe(f"{TRIED}/{machine}"))
            if self.numbering != "user" and not is_exclusive:
                raise ConfigError(
                    f"{store} has no conditional writes, so it cannot number machines. Give each "
                    "its number, as in --machine 0/2 --batch split"
                )
            creates = is_exclusive or machine == 0
            if seed is None and not creates:
                LOG.info("%s has no conditional writes, so this machine waits for machine 0", store)
        elif seed is None and store.restarts:
            # This tells `wait_for_restore` on the listener that this machine has no run to restore.
            self.call(lambda: store.create(f"{TRIED}/{machine}", b""))
        # If only the heartbeats still have the run's seed, this restores the run object.
        has_run_object = self.call(lambda: "run" in store.names("machines"))
        if not has_run_object and (creates or seed is not None):
            seed = KEEPS_SCRIPT_RNG | self.system.random_bits(31) if seed is None else seed
            self.call(partial(self.name_run, seed))
        while (seed := self.find()) is None:
            if self.system.monotonic() - start_time > CONNECT_TIMEOUT:
                raise ConfigError(f"no run has appeared in {store}: start machine 0 first")
            self.system.sleep(HEARTBEAT_INTERVAL / 8)
        if seed != self.seed:
            self.seed = seed
            self.seen = {}
            self._lost_with_store = set()
        return seed

    def name_run(self, seed: int) -> None:
        """Stores the run's size and seed, unless the store already has a run object."""
        self.store.create(RUN, self._run_object(seed))

    def _run_object(self, seed: int) -> bytes:
        run: dict[str, object] = {"machines": self.N, "seed": seed}
        if self.numbering == "elastic":
            run["elastic"] = True
        elif self.numbering == "fixed":
            run["fixed"] = self.data
        return json.dumps(run).encode()

    def wait_for_restore(self, machine: int) -> bool:
        """Waits briefly for a client to restore its run to this listener's empty folder.

        The listener may be replacing a lost listener. Returns whether a run was restored.
        """
        # In an elastic run, a client has time to restore the run while the script loads.
        if self.is_elastic or self.find() is not None:
            return False
        deadline = self.system.monotonic() + RESTORE_TIMEOUT
        peers = {str(peer) for peer in range(self.N) if peer != machine}
        while self.find() is None:
            if self.system.monotonic() > deadline:
                return False
            if peers.issubset(self.call(lambda: self.store.names(TRIED))):
                return False  # All other machines are starting, so none has a run to restore.
            self.system.sleep(HEARTBEAT_INTERVAL / 20)
        return True

    def _holds_bucket_run(self) -> bool:
        """Returns whether the store holds a run that was started by `tw.Bucket`, not `--join`."""
        if TRAINED not in self.store.names(""):
            return False
        # In a store that lets old objects expire, `RUN` may be gone while the run continues.
        if self.store.names("machines"):
            return False
        # A script that was joining may have put its settings into a new listener's folder. Only
        # the settings of join mode have "notes" set.
        try:
            return not json.loads(self.store.get(TRAINED) or b"{}")["notes"]
        except (ConfigError, ValueError, LookupError, TypeError):
            return True

    def always_continues(self) -> bool:
        """Returns whether the run takes local steps, or belongs to a loop with `tw.connect`."""
        has_rounds = any(seen.heartbeat.has_rounds for seen in self.seen.values())
        if has_rounds or self.data.batch != "split" or TRAINED in self.store.names(""):
            return True
        return OWN_LOOP.rpartition("/")[2] in self.store.names("machines")

    def step_of_state(self) -> int | None:
        """Returns the step of the newest state of synchronous steps; None if none is stored."""
        trainings = (name for name in self.store.names("") if name.startswith("training-"))
        newest = max(trainings, key=lambda name: (len(name), name), default="")
        names = self.store.names(f"{newest}/{STATES}".lstrip("/"))
        indices = filter(None, map(_STATE_NAME.fullmatch, names))
        return max((int(index[1]) for index in indices), default=None)

    def find(self, timeout: float | None = None) -> int | None:
        """Returns the seed of the run in the store; None if there is none."""
        return self.call(self.stored_seed, timeout)

    def reader_of_any_size(self) -> Registry:
        """Returns a new registry of the stored run, of any size; its seed is 0 without a run."""
        reader = Registry(self.store, None, self.system)
        reader.seed = reader.find() or 0
        return reader

    def stored_seed(self) -> int | None:
        """Like `find`, but with a single try. Both adopt the run's `N`, `numbering` and `data`.

        Raises:
            OtherSize: the stored run is not as this reader expects.
        """
        store = self.store
        try:
            text = store.get(RUN) if "run" in store.names("machines") else None
            if text is None:
                return None if store.restarts else self._seed_of_heartbeats()
        except ConfigError:
            if not isinstance(store, EncryptedStore) or store.restarts:
                raise
            raise ConfigError(
                f"the run in {store} began with another key than {store.key.name}, or with none: "
                f"give all machines the same --key. {self.new_run}"
            ) from None
        try:
            run = json.loads(text)
            N = int(run["machines"])
            seed = int(run["seed"])
            data = DataOptions(*run.get("fixed", ()))
        except (ValueError, LookupError, TypeError, OverflowError, RecursionError):
            N = seed = 0
        if not 0 < N < MAX_MACHINES:
            raise ConfigError(
                f"{store}: {RUN} is encrypted or damaged; give the run's --key. {self.new_run}"
            )
        numbering: Numbering = "elastic" if run.get("elastic") else "user"
        if "fixed" in run:
            numbering = "fixed"
        adopts_size = self._takes_any_size and numbering != "user"
        if self.N and not adopts_size:
            self._check_size(numbering, N, data)
        self.numbering = numbering
        self.data = data
        self.N = N
        return seed

    def _check_size(self, numbering: Numbering, N: int, data: DataOptions) -> None:
        """Raises `OtherSize` unless the stored run is as this reader expects."""
        store = self.store
        if numbering != self.numbering:
            mismatch = {
                "user": f"has {N} numbered machines: give --machine I/{N}",
                "fixed": f"numbers its {N} machines itself: leave out --machine",
                "elastic": "numbers its machines as they come: leave out --machine and --machines",
            }[numbering]
            raise OtherSize(f"the run in {store} {mismatch}. {self.new_run}")
        option, value = ("--machine", f"I/{N}") if numbering == "user" else ("--machines", N)
        if self.N != N:
            raise OtherSize(
                f"{option} gives {self.N} machines, but the run in {store} has {N} machines: "
                f"give {option} {value}. To change the number, call `thinwire stop`, and start all "
                f"machines with the new one. {self.new_run}"
            )
        if numbering == "fixed" and data != self.data:
            stored_option = "--own-data" if data.own_data else f"--batch {data.batch}"
            raise OtherSize(
                f"the run in {store} was started with {stored_option}: pass the same option. "
                f"{self.new_run}"
            )

    def _seed_of_heartbeats(self) -> int | None:
        """Returns the seed in the heartbeats, since the run object expires in some stores."""
        newest = _newest(self.store.names(HEARTBEATS), self.N or MAX_MACHINES)
        for _, name in newest.values():
            heartbeat = Heartbeat.read(self.store.get(f"{HEARTBEATS}/{name}"))
            if heartbeat is not None:
                self.N = self.N or 1 + max(newest)
                return heartbeat.run
        return None

    # Reading.

    def poll(self, reads_all: bool = False) -> None:
        """Reads the heartbeats whose urgent fields have changed, and the request to stop.

        With `reads_all`, this reads every heartbeat, which also refreshes steps and losses.
        """
        names = self.store.names(HEARTBEATS)
        now = self.system.monotonic()
        is_first = self._polled_at is None
        if self._polled_at is not None:
            # The cap keeps an outage of the store from counting as the machines' silence.
            self.watched += min(now - self._polled_at, 2 * HEARTBEAT_INTERVAL)
        self._polled_at = now
        self.names = set(names)
        self.has_other_run = False
        for machine, (version, name) in _newest(names, self.N).items():
            old = self.seen.get(machine)
            if old is not None and self._is_outdated(machine, version, old.version):
                continue
            if old is not None and not reads_all and _same_urgent_fields(old.version, version):
                heartbeat: Heartbeat | None = old.heartbeat
            else:
                heartbeat = Heartbeat.read(self._get(f"{HEARTBEATS}/{name}"))
            if heartbeat is None:
                continue
            if heartbeat.run != self.seed:
                self.has_other_run = True
                continue
            seen_at = (
                old.first_seen_at if old is not None and old.version == version else self.watched
            )
            self.seen[machine] = SeenHeartbeat(heartbeat, version, None if is_first else seen_at)
        stop = self._stop_name()
        self.stop = stop in names and self._get(f"{HEARTBEATS}/{stop}") == self._stop_request()

    def _is_outdated(self, machine: int, version: Version, known_version: Version) -> bool:
        """Returns whether a heartbeat is left over from an earlier time in the current store.

        A machine that returns with an empty disk restarts its version numbers. So a low version is
        only outdated while it stays the same.
        """
        if version >= known_version or self._moved_at == -math.inf:
            return False
        return self._outdated.setdefault(machine, version) == version

    def _get(self, name: str) -> bytes | None:
        try:
            return self.store.get(name)
        except ConfigError:
            return None  # The object was written without the run's key.

    def silent_for(self, machine: int) -> float:
        """Returns the seconds for which this reader has seen no new heartbeat of a machine."""
        return self.watched - (self.seen[machine].first_seen_at or 0.0)

    def is_late(self, machine: int) -> bool:
        """Returns whether a machine's heartbeats are overdue; see `Peer.is_late`."""
        if machine in self._lost_with_store and not self._has_heartbeat_since_move(machine):
            return True
        # The first poll after a move may add the time of two heartbeats to `watched`.
        may_follow = self.watched - self._moved_at < 2 * HEARTBEAT_INTERVAL + MOVE_SECONDS
        return self.silent_for(machine) > TAKEOVER_TIMEOUT and not may_follow

    def is_heard_here(self, machine: int) -> bool:
        """Returns whether a machine has recently sent a heartbeat to the current store."""
        is_recent = self.silent_for(machine) <= TAKEOVER_TIMEOUT
        return is_recent and self._has_heartbeat_since_move(machine)

    def _has_heartbeat_since_move(self, machine: int) -> bool:
        return self.seen[machine].version != self._versions_at_move.get(machine)

    def heartbeats(self, timeout: float = SILENCE_TIMEOUT) -> dict[int, Heartbeat]:
        """Returns all heartbeats; a machine that has sent none for `timeout` seconds is silent."""
        heartbeats = {}
        for machine, seen in sorted(self.seen.items()):
            heartbeats[machine] = seen.heartbeat
            if seen.heartbeat.state not in ENDED and self.silent_for(machine) > timeout:
                heartbeats[machine] = replace(seen.heartbeat, state="silent")
        return heartbeats

    def alive(self, machines: Iterable[int], seconds: float, every: bool = False) -> list[int]:
        """Polls for up to `seconds`, and returns the given machines that send a new heartbeat.

        This returns as soon as one machine sends a heartbeat, or with `every`, once all have.
        """
        machines = list(machines)
        start_time = self.watched
        while True:
            seen_machines = (machine for machine in machines if machine in self.seen)
            running = [m for m in seen_machines if self.seen[m].heartbeat.state not in ENDED]
            alive = [m for m in running if (self.seen[m].first_seen_at or 0.0) > start_time]
            required = len(running) if every else min(1, len(running))
            if len(alive) >= required or self.watched - start_time >= seconds:
                return alive
            self.system.sleep(HEARTBEAT_INTERVAL / 8)
            self.call(self.poll)

    def some_machine_has_finished(self) -> bool:
        """Returns whether the last poll showed a finished machine. The run may still continue."""
        return any(seen.heartbeat.state == "finished" for seen in self.seen.values())

    def finisher(self) -> int | None:
        """Returns a machine that has finished the run; None if the run is not done."""
        if not self.seen:
            ended = (int(name) for name in self.store.names("machines/ended") if name.isdecimal())
            return min(ended, default=None)
        if not self.some_machine_has_finished():
            return None
        self.poll(reads_all=True)
        heartbeats = {machine: seen.heartbeat for machine, seen in self.seen.items()}
        return finisher(heartbeats, TRAINED in self.store.names(""))

    def histories(self, machines: Iterable[int]) -> dict[int, list[Point]]:
        """Returns the history of each of these machines."""
        return {m: read_history(data) for m, data in self._histories(machines).items()}

    def events(self, machines: Iterable[int]) -> dict[int, list[Event]]:
        """Returns the events in the history of each of these machines."""
        return {m: read_events(data) for m, data in self._histories(machines).items()}

    def _histories(self, machines: Iterable[int]) -> dict[int, bytes | None]:
        histories: dict[int, bytes | None] = dict.fromkeys(machines)
        for _ in range(2):  # A history may be replaced between the listing and the read.
            newest = _newest(self.store.names(HISTORY), self.N)
            for machine in histories.keys() & newest.keys():
                histories[machine] = histories[machine] or self._get(
                    f"{HISTORY}/{newest[machine].name}"
                )
            if all(histories[machine] for machine in histories.keys() & newest.keys()):
                break
        return histories

    def why_writes_fail(self) -> str:
        """Tries a write, and returns the store's error; "" if it succeeds or is not permitted."""
        name = f"{TRIED}/status"
        try:
            self.store.create(name, bytes(1 << 14))
            self.store.remove([name])
        except Exception as error:
            # A user who only watches a run may not have write permission.
            return "" if lasts(error) else self.store.explain(error)
        return ""

    # Writing.

    def admit(self, machine: int) -> int:
        """Claims a machine number, and returns its start count, including this start.

        Raises:
            ConfigError: another launcher is using the number.
        """
        start = 1 + self.last_start(machine)
        if self.alive([machine], TAKEOVER_TIMEOUT) or not self.claim(machine, start):
            raise ConfigError(
                f"machine {machine} of the run in {self.store} is running already: choose "
                "another number with --machine, or stop the running machine"
            )
        return start

    def last_start(self, machine: int) -> int:
        """Returns how many times a machine has been started."""
        names = self.call(lambda: self.store.names(f"{STARTS}/{machine}"))
        self.call(self.poll)
        with_heartbeats = [version.start for version, _ in _names_for_machine(self.names, machine)]
        return max([0, *(int(name) for name in names if name.isdecimal()), *with_heartbeats])

    def claim(self, machine: int, start: int) -> bool:
        """Returns whether this launcher is the first to ask for this start of a machine."""
        # Two launchers that start at the same time have not seen each other's heartbeats.
        if not self.call(lambda: self.store.create(f"{STARTS}/{machine}/{start}", b"")):
            return False
        if start > 3:  # Keep only the three latest claims.
            with suppress(Exception):
                self.store.remove([f"{STARTS}/{machine}/{start - 3}"])
        return True

    def write(self, folder: str, machine: int, version: tuple[int, ...], data: bytes) -> str:
        """Stores a machine's heartbeat or history, and removes older ones; returns its name."""
        name = ".".join(map(str, (machine, *version)))
        self.store.create(f"{folder}/{name}", data)
        names = self.names if folder == HEARTBEATS else self.store.names(folder)
        older = sorted(
            stored for stored in _names_for_machine(names, machine) if stored.version < version
        )
        # Keep one older object: a listing may miss both a new name and a name being removed.
        with suppress(Exception):
            self.store.remove(f"{folder}/{old.name}" for old in older[:-1])
        return name

    def store_inputs(self, machine: int, record: bytes) -> None:
        """Replaces the record of a machine's inputs; see changes.py."""
        self.store.remove([f"{INPUTS}/{machine}"])
        self.store.create(f"{INPUTS}/{machine}", record)

    def stored_inputs(self, machine: int) -> bytes:
        """Returns the record of a machine's inputs; empty if there is none."""
        return self._get(f"{INPUTS}/{machine}") or b""

    def ask_to_stop(self) -> None:
        """Tells all machines to end after a last round."""
        self.poll()
        if self.stop:
            return
        self.continue_run()  # A stop request from another run may occupy the name.
        self.repeat_stop()

    def repeat_stop(self) -> None:
        """Stores the request to stop, unless the store has it."""
        self.store.create(f"{HEARTBEATS}/{self._stop_name()}", self._stop_request())

    def continue_run(self) -> None:
        """Withdraws the stop request."""
        name = self._stop_name()
        try:
            if name in self.names:
                self.store.remove([f"{HEARTBEATS}/{name}"])
        except Exception as error:
            if not lasts(error):
                raise
            self.store.create(f"{HEARTBEATS}/{name}.over", b"")
            self.names.add(f"{name}.over")
        self.stop = False

    def _stop_name(self) -> str:
        """Returns the first of stop, stop-1, stop-2, ... that has not been marked as over."""
        names = (f"{STOP}-{number}" if number else STOP for number in count())
        return next(name for name in names if f"{name}.over" not in self.names)

    def _stop_request(self) -> bytes:
        return f"stop run {self.seed}".encode()

    # A store that another port takes over.

    def store_moves(self, lost: Iterable[int]) -> None:
        """Records that another port serves the run, since the `lost` machines do not answer."""
        # The store may move twice in a row, as when a deputy gives way to another.
        still_lost = {m for m in self._lost_with_store if not self._has_heartbeat_since_move(m)}
        self._versions_at_move = {m: seen.version for m, seen in list(self.seen.items())}
        self._lost_with_store = {*lost, *still_lost}
        self._outdated = {}
        self._moved_at = self.watched

    def copy_heartbeats(self, store: Store, without: int) -> None:
        """Writes the last heartbeats of all machines but one into a deputy's store."""
        for machine, seen in list(self.seen.items()):
            if machine != without:
                name = ".".join(map(str, (machine, *seen.version)))
                store.create(f"{HEARTBEATS}/{name}", seen.heartbeat.to_bytes())

    def could_continue_in(self, store: Store) -> bool:
        """Returns whether a listener's store holds this run, or no other run that has trained."""
        registry = Registry(store, None, self.system)
        if registry.stored_seed() == self.seed:
            return True
        return not registry._has_trained_other_than(self.seed)

    def _has_trained_other_than(self, seed: int) -> bool:
        for _, name in _newest(self.store.names(HEARTBEATS), MAX_MACHINES).values():
            heartbeat = Heartbeat.read(self._get(f"{HEARTBEATS}/{name}"))
            if (
                heartbeat is not None
                and heartbeat.run != seed
                and (heartbeat.reached or heartbeat.holds)
            ):
                return True
        return False

    # A store that has lost the run.

    def back_up(self, backup: dict[str, bytes]) -> None:
        """Adds to `backup` the small objects that a new machine needs to join the run."""
        store = self.store
        phases = [f"machines/phases/{name}" for name in store.names("machines/phases")]
        folders = ["machines/speeds", "machines/plans", "machines/ranks", *phases]
        folders.append("machines/origins/0")
        folders += ["machines/recipes/0", "machines/optimizers"]
        object_names = [f"{folder}/{name}" for folder in folders for name in store.names(folder)]
        for name in object_names:
            if name not in backup and (data := self._get(name)):
                backup[name] = data
        # Do not read this from the store, where a new listener may just have created another run.
        backup[RUN] = self._run_object(self.seed)

    def has_only_run_object(self) -> bool:
        """Returns whether the run object was recreated, but the backed-up objects are missing."""
        names = self.store.names("machines")
        return "run" in names and "ranks" not in names  # Each script writes machines/ranks/NUMBER.

    def restore(self, backup: dict[str, bytes]) -> bool:
        """Restores this run from `backup`, and returns whether that was possible.

        The store must hold either no run, or a run that has not trained yet.
        """
        store = self.store
        if self._has_trained_other_than(self.seed):
            return False
        for machine, seen in self.seen.items():
            if seen.heartbeat.state == "finished":  # A finished machine sends no more heartbeats.
                self.write(HEARTBEATS, machine, seen.version, seen.heartbeat.to_bytes())
        # Write the run object last: other launchers restart their commands when they see it.
        for name in sorted(backup, key=lambda name: name == RUN):
            if self._get(name) != backup[name]:
                store.remove([name])
                store.create(name, backup[name])
        return True

    def call[R](self, call: Callable[[], R], timeout: float | None = None) -> R:
        """Runs a store call, retrying during outages; raises a ConfigError if it fails for good."""
        store = self.store
        timeout = CONNECT_TIMEOUT if timeout is None else timeout
        start_time = self.system.monotonic()
        has_warned = False
        while True:
            try:
                result = call()
                self._has_reached_store = True
                return result
            except ConfigError:
                raise
            except Exception as error:
                # Do not propagate the original error: its text may contain a password.
                reason = store.explain(error)
                is_refusal = lasts(error)
            if is_refusal or not (store.restarts or self._has_reached_store):
                raise ConfigError(
                    f"{store} cannot be used: {reason}. Check its name and your permissions"
                )
            if (has_warned or not timeout) and self.system.monotonic() - start_time >= timeout:
                advice = "it with `thinwire doctor`"
                if store.restarts:
                    advice = "the address, that the listener still runs, and that its port is open"
                raise Unreachable(f"{store} cannot be reached ({reason}). Check {advice}")
            if not has_warned:
                # Machines may start in any order, so the listener need not be there yet.
                log_warning(
                    "unreachable", "%s does not answer (%s); waiting up to %g s",
                    store, reason, timeout, mild=not self._has_reached_store,
                )  # fmt: skip
            has_warned = True
            self.system.sleep(HEARTBEAT_INTERVAL / 4)
            store.renew()


class _StoredName(NamedTuple):
    version: Version
    name: str


def _same_urgent_fields(old: Version, new: Version) -> bool:
    return old.start == new.start and old.changes == new.changes


def _parse_names(names: Iterable[str]) -> Iterator[tuple[int, _StoredName]]:
    for match in filter(None, map(_NAME.fullmatch, names)):
        version = Version(int(match[2]), int(match[3]), int(match[4] or 0))
        yield int(match[1]), _StoredName(version, match[0])


def _names_for_machine(names: Iterable[str], machine: int) -> list[_StoredName]:
    return [stored for number, stored in _parse_names(names) if number == machine]


def _newest(names: Iterable[str], N: int) -> dict[int, _StoredName]:
    return {machine: stored for machine, stored in sorted(_parse_names(names)) if machine < N}


def finisher(heartbeats: Mapping[int, Heartbeat], has_trained: bool) -> int | None:
    """Returns a machine that has finished the run; None if the run is not done.

    A machine with less data may finish while others continue, so only a machine that finished near
    the highest step counts. The tolerance allows for step counts that differ by rounding.

    Args:
        heartbeats: the heartbeats of all machines.
        has_trained: whether the store has a model. This is needed because a launcher may not see
            its script's steps.
    """
    highest_step = max((heartbeat.reached for heartbeat in heartbeats.values()), default=0)
    for machine, heartbeat in sorted(heartbeats.items()):
        is_within_tolerance = heartbeat.step + 1 >= 0.99 * highest_step
        is_near_end = is_within_tolerance and (heartbeat.step > 0 or not highest_step)
        if heartbeat.state == "finished" and is_near_end and (highest_step or has_trained):
            return machine
    return None
