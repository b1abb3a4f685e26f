"""Writes one machine's heartbeats and its history to the run's store.

supervisor.py decides what a heartbeat says, and when it is sent.
"""

from __future__ import annotations

import math
from dataclasses import replace

from thinwire.cli.join import registry as timing
from thinwire.cli.join.heartbeat import ENDED, Heartbeat
from thinwire.cli.join.meter import History
from thinwire.cli.join.registry import HEARTBEATS, HISTORY, Registry, Version


class HeartbeatSender:
    """Sends the heartbeats of one start of the command, and remembers what the store has received.

    Args:
        registry: the registry that has admitted this machine.
        machine: this machine's number.
        start: how many times that number has been started.

    Attributes:
        version: the version of the last heartbeat.
        sent_at: the monotonic time at which the last heartbeat was stored.
    """

    def __init__(self, registry: Registry, machine: int, start: int) -> None:
        self.version = Version(start, beat=0, changes=0)
        self.sent_at = -math.inf
        self._registry = registry
        self._machine = machine
        self._last_sent: Heartbeat | None = None
        self._sent_name = ""

        points = registry.call(lambda: registry.histories([machine]))[machine]
        events = registry.call(lambda: registry.events([machine]))[machine] if points else []
        self._history = History(points, timing.HEARTBEAT_INTERVAL, events)
        self._stored_events = events
        self._history_sent_at = -math.inf
        last = registry.seen.get(machine)
        if last is not None and last.heartbeat.state not in ENDED:
            self._history.add_event(last.heartbeat, "has fallen silent")

    @property
    def is_in_store(self) -> bool:
        """Whether the registry's last poll has found the last heartbeat that was sent."""
        return self._sent_name in self._registry.names

    def is_urgent(self, heartbeat: Heartbeat) -> bool:
        """Returns whether a heartbeat has an urgent change that the store has not received."""
        return self._last_sent is None or self._last_sent.urgent != heartbeat.urgent

    def forget_sent(self) -> None:
        """Makes the next heartbeat urgent, for a store that lacks the last one."""
        self._last_sent = None

    def add_event(self, heartbeat: Heartbeat, event: str) -> None:
        """Adds an event to the history, at the current time and at this heartbeat's step."""
        self._history.add_event(self._stamped(heartbeat), event)

    def send(self, heartbeat: Heartbeat, now: float, history_interval: float | None) -> None:
        """Stores a heartbeat, and the history if that is due.

        Args:
            heartbeat: the heartbeat, whose time this method sets.
            now: the monotonic time.
            history_interval: the seconds after which new points of the history are stored; None
                to leave the history as it is.
        """
        start, beat, changes = self.version
        if self.is_urgent(heartbeat):
            changes += 1
        self.version = Version(start, beat + 1, changes)
        heartbeat = self._stamped(heartbeat)
        # The history comes first: a listener may exit once it has seen the last heartbeat.
        if history_interval is not None:
            self._send_history(heartbeat, now, history_interval)
        data = heartbeat.to_bytes()
        self._sent_name = self._registry.write(HEARTBEATS, self._machine, self.version, data)
        self._last_sent = heartbeat
        self.sent_at = now

    def _send_history(self, heartbeat: Heartbeat, now: float, interval: float) -> None:
        is_last = heartbeat.state in ENDED
        has_new_point = self._history.add(heartbeat, is_last)
        is_due = now - self._history_sent_at >= interval
        has_new_event = self._history.events != self._stored_events
        if is_last or has_new_event or (has_new_point and is_due):
            data = self._history.to_bytes()
            version = (self.version.start, self.version.beat)
            self._registry.write(HISTORY, self._machine, version, data)
            self._history_sent_at = now
            self._stored_events = self._history.events

    def _stamped(self, heartbeat: Heartbeat) -> Heartbeat:
        return replace(heartbeat, time=round(self._registry.system.time(), 1))
