"""The launcher's thread: keeps this machine's record true, and acts on those of the others."""

from __future__ import annotations

import json
import math
import signal
import threading
import time
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from thinwire.base.units import format_seconds
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError
from thinwire.script.joined.channel import (
    HALTED,
    STOPPING,
    Channel,
    ClusterView,
    Peer,
    State,
    Status,
)
from thinwire_cli.join import registry as names
from thinwire_cli.join.child import Child
from thinwire_cli.join.heartbeat import BY_REQUEST, ENDED, Heartbeat, far_from_others, name_far
from thinwire_cli.join.meter import History, Meter
from thinwire_cli.join.registry import HEARTBEATS, HISTORY, TRAINED, Registry

TICK = 0.1
"""Seconds between two looks at the script's status."""
SILENCE_TIMEOUT = 60.0
"""Seconds without a new record after which a machine counts as gone."""
WHOLE = 20.0
"""Seconds after which it reads all records again, for their steps and losses."""
FOR_LAST_ROUND, TO_SAVE = 600.0, 300.0
"""Seconds that `thinwire stop` gives a script for its last round, and then for saving."""
TO_CATCH_UP = 300.0
"""A script that is behind a finished run is ended, if it needs more seconds to reach its end."""
GOES_ON = 8
"""A script that does not show its end is behind if it takes more steps after the run's end."""


class _Futile(NamedTuple):
    """When a script was first seen without a round in a finished run, and its counts then."""

    since: float
    taken: int
    rounds: int


class Supervisor:
    """Runs beside one start of the command.

    Args:
        roster: has admitted this machine.
        machine: its number.
        record: its first one.
        launcher: the folder that it shares with the command.
        gap: seconds between two looks at the store.

    Attributes:
        child: the command.
        command: the `checksum` of that command.
        is_outdated: whether it has ended the command, since the store now has another run.
        ended_for: why it has told the command to stop: `BY_REQUEST`, or because the run is done.
    """

    def __init__(
        self, registry: Registry, machine: int, record: Heartbeat, launcher: Channel, gap: float
    ) -> None:
        self._roster, self._machine, self.record = registry, machine, record
        self._launcher, self._gap, self.child = launcher, gap, Child(launcher)
        self.command, self.is_outdated, self.ended_for = 0, False, ""
        self._meter, self._status = Meter(), Status()
        self._history = History(
            registry.call(lambda: registry.histories([machine]))[machine], names.HEARTBEAT_INTERVAL
        )
        self._copy: dict[str, bytes] = {}
        self._written: Heartbeat | None = None
        self._name, self._beat, self._changes = "", 0, 0
        self._looked = self._wrote = self._read_all = self._kept = -math.inf
        self._asked = self._signalled = math.inf
        self._has_finisher = self._is_done = False
        self._futile: _Futile | None = None
        # For each machine, the reason that was logged last, and its last error.
        self._logged: dict[int, str] = {}
        self._errors: dict[int, str] = {}
        self._named: set[int] = set()
        self._is_stranger = self._was_emptied = False
        self._last: tuple[State, str] | None = None
        self._thread, self._wake = (
            threading.Thread(target=self._run, daemon=True),
            threading.Event(),
        )

    def start(self) -> None:
        """Writes the first record, and the command's first news."""
        self._roster.call(self._write)
        self._tell()
        self._thread.start()

    def end(self, state: State, reason: str, patience: float) -> bool:
        """Writes the last record; returns whether the store has taken it within so many seconds."""
        self._last = state, reason
        self._wake.set()
        self._thread.join(patience)
        is_written, self._is_stranger = not self._thread.is_alive(), True
        return is_written

    def _run(self) -> None:
        has_failed = False
        while self.record.state not in ENDED or not (self._is_stranger or self._is_written):
            self._wake.wait(TICK)
            self._wake.clear()
            now = time.monotonic()
            self._measure(now)
            self._obey_stop(now)
            if now - self._looked < self._gap and (self._is_written or has_failed):
                continue
            try:
                self._exchange(now)
                has_failed = self._is_stranger
            except Exception:
                has_failed = True  # The command uses the same store, and reports its failures.
                self._roster.store.renew()

    @property
    def _is_written(self) -> bool:
        return self._written is not None and self._written.news == self.record.news

    # This machine's record.

    def _measure(self, now: float) -> None:
        self._status = status = self._launcher.status() or self._status
        record = self._meter.measured(self.record, status, now)
        state: State = "training" if status.first_step >= 0 else "starting"
        reason = ""
        if self._launcher.is_stopping():
            state, reason = "stopping", self.why_it_stops()
        state, reason = self._last or (state, reason)
        record = replace(record, state=state, reason=reason)
        if state in ENDED:
            record = replace(record, holds=[], idle_at=0)
        self.record = replace(
            record,
            error=reason if state == "failed" else record.error,
            command=self.command if status.taken else record.command,
        )

    def why_it_stops(self) -> str:
        """Returns the reason of a machine that was told to stop."""
        if self.ended_for or self._launcher.has(HALTED):
            return self.ended_for or BY_REQUEST
        with suppress(OSError, ValueError):
            return f"by {signal.Signals(int((self._launcher.folder / STOPPING).read_text())).name}"
        return "by a signal"

    def _write(self) -> None:
        self._beat, self._changes = self._beat + 1, self._changes + (not self._is_written)
        record, now = replace(self.record, time=round(time.time(), 1)), time.monotonic()
        version = record.start, self._beat, self._changes
        is_last, history = record.state in ENDED, self._history
        has_more = self._status.taken > 0 and history.add(record, is_last)
        if (has_more and now - self._kept >= 3 * names.HEARTBEAT_INTERVAL) or (
            is_last and self._status.taken
        ):
            data = json.dumps(history.points, separators=(",", ":")).encode()
            self._roster.write(HISTORY, self._machine, version[:2], data)
            self._kept = now
        # After the history: a listener may exit once it has seen the last record.
        self._name = self._roster.write(HEARTBEATS, self._machine, version, record.to_bytes())
        self._written, self._wrote = record, now

    # The records of all.

    def _exchange(self, now: float) -> None:
        registry, self._looked = self._roster, now
        whole = now - self._read_all > WHOLE
        registry.look(whole)
        if registry.has_strangers or self._name not in registry.names:
            self._check_run()
        if self._is_stranger:
            return
        has_news = not self._is_written
        if has_news or now - self._wrote > names.HEARTBEAT_INTERVAL - self._gap / 2:
            self._write()
        if self._last is not None:
            return
        self._tell()
        self._log_changes(whole)
        if (whole or has_news) and self._status.first_step >= 0:
            if self._status.taken and registry.is_bare():
                self._refill()
            registry.copy_into(self._copy)
        self._read_all = now if whole else self._read_all
        self._end_if_done(whole, now)

    def _check_run(self) -> None:
        """Acts if the store has lost this run, or holds another."""
        registry, has_trained = self._roster, self._status.taken > 0
        try:
            stored = registry.stored_seed()
        except ConfigError:
            stored = -1  # A run of another size.
        if stored == registry.seed:
            if self._name not in registry.names:
                self._written = None
                # Another machine has been the first to refill it.
                if has_trained and "run" in registry.store.names("machines"):
                    self._was_emptied = True
        elif has_trained:
            # A folder without any run may be a mount that has dropped, and will return.
            if stored is not None or registry.store.restarts:
                self._is_stranger = not self._refill() and stored is not None
        elif stored is not None:
            self.is_outdated = self._is_stranger = True
            self.child.kill()
        else:
            raise ConnectionError  # Its listener has yet to name a run.

    def _refill(self) -> bool:
        """Names this run in a store that has lost it; the command then stores the model."""
        if not (self._copy and self._roster.refill(self._copy)):
            return False
        log_warning(
            "unreachable", "%s has lost the run, and this machine puts it back", self._roster.store
        )
        self._written, self._was_emptied = None, True
        return True

    def _tell(self) -> None:
        registry, peers = self._roster, {}
        for machine, record in registry.records(SILENCE_TIMEOUT).items():
            is_old = (
                registry.seen[machine].at is None and time.time() - record.time > SILENCE_TIMEOUT
            )
            peers[machine] = Peer(
                record.state, record.life, is_old, record.first_step, tuple(record.holds),
                record.has_rounds, record.idle_at, record.steps,
            )  # fmt: skip
        peers.pop(self._machine, None)
        self._launcher.tell(ClusterView(peers, registry.stop, self._was_emptied))

    def _log_changes(self, whole: bool) -> None:
        records = self._roster.records(SILENCE_TIMEOUT)
        for machine, record in records.items():
            before, self._errors[machine] = self._errors.get(machine, record.error), record.error
            if record.has_rounds and record.state == "training":
                self._logged.pop(machine, None)
            where = f"at step {record.step:,}" if record.step else "before its first step"
            if record.state == "failed":
                reason, text = record.reason, f"has failed {where}: {record.reason}"
            elif record.state in ("stopping", "stopped"):
                reason, text = record.reason, f"was stopped {where}, {record.reason}"
            elif record.error != before:  # A loop has started it again between two looks.
                reason, text = record.error, f"has failed: {record.error}"
            else:
                continue
            if machine != self._machine and reason not in (BY_REQUEST, self._logged.get(machine)):
                self._logged[machine] = reason
                log_warning(
                    "machine-away", "machine %d %s. The same command brings it back", machine, text
                )
        for machine in {*far_from_others(records)} - self._named if whole else ():
            self._named.add(machine)
            log_warning("outlier-worker", "%s", name_far(machine, records))

    # Reasons to end the command.

    def _obey_stop(self, now: float) -> None:
        if now - self._signalled > TO_SAVE:
            log_warning(
                "stopped", "the command still runs %.0f s after its SIGTERM, and is killed", TO_SAVE
            )
            self._signalled = math.inf
            self.child.kill()
        if self.ended_for or self._last or not (self._roster.stop or self._launcher.has(HALTED)):
            return
        if self._asked == math.inf:
            log_warning(
                "stopped", "`thinwire stop` was called, so this machine ends after a last round"
            )
            self._asked = now
        # A script that is in no round now has nothing that a last one would wait for.
        has_round = self._status.holds and not (self._launcher.has(HALTED) or self.record.idle_at)
        if not has_round or self._is_done or now - self._asked > FOR_LAST_ROUND:
            self._end_command(BY_REQUEST)

    def _end_if_done(self, whole: bool, now: float) -> None:
        """Ends a command that can add nothing to a finished run, and would cost much time."""
        registry, own, status = self._roster, self.record, self._status
        has_finished = any(seen.record.state == "finished" for seen in registry.seen.values())
        if self.ended_for or not (has_finished and (whole or not self._has_finisher)):
            return
        self._has_finisher = True
        if (finisher := registry.finisher()) is None:
            return
        # With a part of the data, a slower machine's script may end at an earlier step.
        self._is_done, last = True, min(own.steps or math.inf, registry.seen[finisher].record.step)
        if self._futile is None or self._futile.rounds != status.rounds:
            self._futile = _Futile(now, status.taken, status.rounds)
        goes_on = own.holds and not own.idle_at and status.taken > self._futile.taken + GOES_ON
        left = 0.0
        if own.speed and own.holds and (own.steps or goes_on):
            left = (last - own.step) * (1 - own.waiting) / own.speed
        if left > TO_CATCH_UP:
            why = f"this script would need {format_seconds(left)} to reach its end"
        elif goes_on and now - self._futile.since > TO_CATCH_UP:
            why = f"this script still takes steps after {format_seconds(TO_CATCH_UP)}"
        elif not self._status.taken and TRAINED not in registry.store.names(""):
            why = "the listener that had its model is lost"
        else:
            return
        log_warning(
            "uneven-end", "machine %d has finished the run, and %s. So it is ended", finisher, why
        )
        self._end_command(f"machine {finisher} has finished the run")

    def _end_command(self, reason: str) -> None:
        self.ended_for, self._signalled = reason, time.monotonic()
        self.child.signal(signal.SIGTERM)
