"""Which machines of a run are alive, and whether this one may start.

    machines/run                      the number of machines and a random seed; created once
    machines/tried/2                  machine 2 has tried whether objects are created once only
    machines/starts/2/3               machine 2 was admitted for the third time
    machines/beats/2.port.9f1c04aa.7  the seventh heartbeat of that process, which uses a listener
    machines/ended/2                  its command has trained, and has exited with 0

A machine is alive while new heartbeats appear, so no clocks are compared.
"""

from __future__ import annotations

import json
import os
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from typing import TypeVar

from thinwire.base.log import LOG
from thinwire.base.store import EncryptedStore, Store, lasts
from thinwire.errors import ConfigError
from thinwire_cli.join.options import Joining

R = TypeVar("R")
BEAT = 2.0
"""Seconds between two heartbeats."""
DEAD = 8.0
"""Seconds without a heartbeat after which a machine's number is free."""
PATIENCE = 300.0
"""Seconds for which a machine waits at its start for a listener, or for machine 0."""
RUN, BEATS, ENDED = "machines/run", "machines/beats", "machines/ended"
TRAINED = "run.json"
"""Exists once some machine has begun to train; see `bucket/layout.py`, which imports torch."""
NEW_RUN = "For a new run, remove its folder, or name another with --join"


class Roster:
    """One machine's entry among those of a run."""

    def __init__(self, store: Store, joining: Joining) -> None:
        self._store, self._machine, self._N = store, joining.machine, joining.machines
        self._way = "port" if joining.by_port else "direct"
        self._name, self._reached = f"{self._machine}.{self._way}.{os.urandom(4).hex()}", False

    def open(self) -> int:
        """Returns the run's seed, after creating the run if the place has none.

        Raises:
            ConfigError: the place cannot be reached, or its run has another key or size.
        """
        store, began = self._store, time.monotonic()
        if (seed := self._call(self._seed)) is None and self._call(self._holds_another_run):
            raise ConfigError(f"{store} holds a run that did not begin with --join. {NEW_RUN}")
        exclusive = self._call(lambda: store.probe(f"machines/tried/{self._machine}"))
        if seed is None and (exclusive or self._machine == 0):
            own = json.dumps({"machines": self._N, "seed": secrets.randbits(31)}).encode()
            self._call(lambda: store.create(RUN, own))
        elif seed is None:
            LOG.info("%s has no conditional writes, so this machine waits for machine 0", store)
        while (seed := self._call(self._seed)) is None:
            if time.monotonic() - began > PATIENCE:
                raise ConfigError(f"no run has appeared in {store}: start machine 0 first")
            time.sleep(BEAT)
        return seed

    def _holds_another_run(self) -> bool:
        if TRAINED not in self._store.names(""):
            return False
        # In a store that lets old objects expire, `RUN` may be gone while the run goes on.
        return not self._store.names("machines")

    def _seed(self) -> int | None:
        store = self._store
        if "run" not in store.names("machines"):
            return None
        try:
            run = json.loads(store.get(RUN) or b"")
            N, seed = run["machines"], int(run["seed"])
        except ConfigError:
            assert isinstance(store, EncryptedStore)
            raise ConfigError(
                f"the run in {store} began with another key than {store.key.name}, or with none: "
                f"give all machines the same --key. {NEW_RUN}"
            ) from None
        except (ValueError, LookupError, TypeError):
            raise ConfigError(
                f"{store}: {RUN} is encrypted or damaged; give the run's --key. {NEW_RUN}"
            ) from None
        if N != self._N:
            raise ConfigError(
                f"--machine {self._machine}/{self._N}, but the run in {store} has {N} machines: "
                f"give --machine I/{N}. {NEW_RUN}"
            )
        return seed

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Holds this machine's number for the body of a `with` statement.

        Raises:
            ConfigError: the number is taken, or the run has ended.
        """
        store, starts = self._store, f"machines/starts/{self._machine}"
        taken = ConfigError(
            f"machine {self._machine} of the run in {store} is running already: give this one "
            "another number with --machine, or stop that one"
        )
        before = [int(n) for n in self._call(lambda: store.names(starts)) if n.isdecimal()]
        if self._any_alive(lambda machine, _: machine == self._machine, DEAD):
            raise taken
        if self._any_alive(lambda _, way: way != self._way, DEAD):
            # A listener does not tell its clients what others write into its folder.
            raise ConfigError(
                f"the other machines use {store} {'without' if self._way == 'port' else 'through'} "
                "a listener: give this one the same --join as theirs"
            )
        if self._call(lambda: store.names(ENDED)) and not self.others_alive(DEAD):
            raise ConfigError(
                f"the run in {store} has ended; `thinwire export` writes its model. {NEW_RUN}"
            )
        stale = self._beats(lambda machine, _: machine == self._machine)
        with self._beating():
            # Of two that start at once, neither has seen a heartbeat of the other.
            if not self._call(lambda: store.create(f"{starts}/{max(before, default=0) + 1}", b"")):
                raise taken
            with suppress(Exception):
                store.remove(f"{BEATS}/{name}" for name in stale)
            yield

    def mark_ended(self) -> None:
        """Notes that this machine's command has ended well, if the run has trained."""
        store = self._store
        try:
            if TRAINED in self._call(lambda: store.names(""), DEAD):
                self._call(lambda: store.create(f"{ENDED}/{self._machine}", b""), DEAD)
        except ConfigError as error:
            LOG.warning("the command has ended, but the run has no note of it: %s", error)

    def others(self) -> list[int]:
        """Returns the other machines that have started and not left; some may be dead."""
        beats = self._beats(lambda machine, _: machine != self._machine)
        return sorted({int(name.partition(".")[0]) for name in beats})

    def others_alive(self, seconds: float) -> bool:
        """Returns whether another machine shows a heartbeat within so many seconds."""
        return self._any_alive(lambda machine, _: machine != self._machine, seconds)

    def _any_alive(self, counts: Callable[[int, str], bool], seconds: float) -> bool:
        now = first = self._beats(counts)
        # Looks are counted, not seconds: while the store is away, nobody can show a heartbeat.
        for _ in range(round(4 * seconds / BEAT)):
            if not now or now - first:
                break
            time.sleep(BEAT / 4)
            now = self._beats(counts)
        return bool(now - first)

    def _beats(self, counts: Callable[[int, str], bool]) -> set[str]:
        parts = (name.split(".") for name in self._call(lambda: self._store.names(BEATS)))
        return {
            ".".join(p) for p in parts if p[3:] and p[0].isdecimal() and counts(int(p[0]), p[1])
        }

    @contextmanager
    def _beating(self) -> Iterator[None]:
        store, stop = self._store, threading.Event()
        names = (f"{BEATS}/{self._name}.{n}" for n in count())
        written = [next(names)]

        def beat() -> None:
            name = next(names)
            while not stop.wait(BEAT):
                try:
                    store.create(name, b"")
                except Exception:
                    store.renew()  # The command uses the same store, and reports its failures.
                    continue
                written.append(name)
                name = next(names)
                # Two stay: a listing may miss both a new name and one that is being removed.
                with suppress(Exception):
                    store.remove([written.pop(0)] if written[2:] else [])
            with suppress(Exception):
                store.remove([*written, name])

        self._call(lambda: store.create(written[0], b""))
        (thread := threading.Thread(target=beat, daemon=True)).start()
        try:
            yield
        finally:
            stop.set()
            thread.join(DEAD)

    def _call(self, call: Callable[[], R], patience: float | None = None) -> R:
        """Calls the store, again if it may only be away; raises a ConfigError if that fails."""
        store, began, warned = self._store, time.monotonic(), False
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
            if warned and time.monotonic() - began >= patience:
                advice = "the address, that the listener still runs, and that its port is open"
                raise ConfigError(
                    f"{store} cannot be reached ({why}). Check "
                    f"{advice if store.restarts else 'it with `thinwire doctor`'}"
                )
            if not warned:
                LOG.warning("%s does not answer (%s); waiting up to %g s", store, why, patience)
            warned = True
            time.sleep(BEAT / 2)
            store.renew()
