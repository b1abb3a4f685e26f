"""Derives speed, loss and waiting time from a script's counters, and keeps a bounded history.

supervisor.py gives these classes the status that the script reports to its launcher. It publishes
their results in the machine's heartbeat and history, for `thinwire status` and `thinwire report`.
`Status`, in coordination/machine/channel.py, documents the counters.
"""

from __future__ import annotations

import json
import math
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

from thinwire.base.text import one_line
from thinwire.cli.join.heartbeat import ENDED, RECENT, Heartbeat
from thinwire.cli.join.history import Event, Point
from thinwire.coordination.machine.channel import Status

WINDOW_SECONDS = 60.0
"""Speed and waiting time are averaged over a sliding window of at least this many seconds."""
WINDOW_ROUNDS = 4
"""The window also covers at least this many rounds, or this many steps if there are no rounds."""
MIN_IDLE_SECONDS = 5.0
MIN_IDLE_STEPS = 5
"""A script is idle after a pause longer than both `MIN_IDLE_SECONDS` and this many of its steps."""
MIN_TRANSFER = 1.0
"""The minimum duration in seconds of a transfer that is reported in a heartbeat."""
MIN_LOSS_SECONDS = 1.0
MIN_LOSS_STEPS = 5
"""A reported loss is the mean over at least `MIN_LOSS_SECONDS`, and at least this many steps."""
MAX_HISTORY_POINTS = 300
"""The maximum number of points in a history. Beyond it, they are thinned out evenly."""
MAX_EVENTS = 30
MAX_EVENT_TEXT = 100
"""The number of recent events that a history keeps, and the maximum length of an event's text."""


class _Sample(NamedTuple):
    """A script's cumulative counters at one time."""

    time: float
    steps_taken: int
    rounds: int
    waited: float


class Meter:
    """Tracks a script's status during one start of it. Times come from `System.monotonic`."""

    def __init__(self) -> None:
        self._reset()

    def _reset(self) -> None:
        self._window: deque[_Sample] = deque(maxlen=4096)
        self._steps_taken = 0
        self._waited = 0.0
        self._rounds = 0
        self._stepped_at = 0.0
        self._round_at = 0.0
        self._last_active = math.inf
        # The time of the last step, minus all time spent waiting for rounds.
        self._worked_until = math.inf
        self._step_seconds = math.inf
        # When a loss was last reported, with the script's loss sum and loss count at that time.
        self._last_loss_report = (-math.inf, 0.0, 0)

    def update_heartbeat(self, heartbeat: Heartbeat, status: Status, now: float) -> Heartbeat:
        """Returns a copy of the heartbeat, updated from the script's status.

        Each call also advances the estimates of the step time, the speed and the loss, and decides
        whether the script is idle: it neither steps nor waits for a round, as in an evaluation.
        """
        if status.taken < self._steps_taken:  # torchrun has restarted the script.
            self._reset()
        waited = status.waited
        if status.waits_since:
            waited += max(0.0, now - status.waits_since)
        has_stepped = status.taken > self._steps_taken
        if status.rounds != self._rounds:
            self._rounds = status.rounds
            self._round_at = now
        if has_stepped:
            self._stepped_at = now
            # Measure from the previous step, so that a step right after a wait does not look fast.
            worked_until = now - waited
            seconds = (worked_until - self._worked_until) / (status.taken - self._steps_taken)
            self._worked_until = worked_until
            if seconds > 0:  # It is -inf at the first step.
                # The estimate rises only slowly, so that a pause is not mistaken for a slow step.
                self._step_seconds = min(seconds, 1.1 * self._step_seconds)
        # A script that waits for a round is not idle. On a congested link, a whole wait may pass
        # while the launcher sends one heartbeat.
        if has_stepped or status.waits_since or status.waited != self._waited:
            self._waited = status.waited
            self._steps_taken = status.taken
            self._last_active = now
        idle_timeout = max(MIN_IDLE_SECONDS, MIN_IDLE_STEPS * self._step_seconds)
        # The first steps may compile the model, and there is no estimate of a step's time yet.
        has_no_rounds = bool(status.trains) and not status.holds  # Alone, or synchronous steps.
        is_warm = status.rounds > 1 or (has_no_rounds and status.taken > MIN_IDLE_STEPS)
        is_idle = is_warm and now - self._last_active > idle_timeout
        is_idle = is_idle and not status.has_open_round  # The script's update is still in flight.
        speed, waiting = self._update_window(_Sample(now, status.taken, status.rounds, waited))
        reached = status.step if status.taken > 0 else 0
        shares = heartbeat.shares
        # The share is this machine's fraction of each step's samples; -1 unless steps are split.
        if status.share >= 0 and round(status.share, 3) != heartbeat.share:
            shares = [*shares, [status.step + status.behind, round(status.share, 3)]][-RECENT:]
        losses = [*heartbeat.losses, *self._new_loss(status, now)][-RECENT:]
        if status.share == 0:
            # These losses are an earlier model's, so they must not be compared after a return.
            losses = losses[-1:]
        return replace(
            heartbeat,
            step=status.step,
            behind=status.behind,
            exchange=list(status.exchange),
            compression=list(status.compression),
            warnings=[*status.warnings][:RECENT],
            steps=status.steps,
            reached=max(heartbeat.reached, reached),
            round=status.round,
            losses=losses,
            speed=_four_digits(speed * status.step_weight),
            waiting=round(waiting, 3),
            waited=round(waited, 1),
            first_step=status.first_step,
            holds=status.holds,
            trains=status.trains,
            alone=status.alone,
            unpublished_step=status.unpublished_step,
            shares=shares,
            has_rounds=status.rounds > 0,
            idle_at=status.step if is_idle else 0,
            is_transferring=bool(status.moving_since) and now - status.moving_since >= MIN_TRANSFER,
            transfer=list(status.transfer) if now - status.transfer_since >= MIN_TRANSFER else [],
            upload=list(status.upload),
            H=status.H,
            left_out=round(status.left_out, 3),
            since_step=round(now - self._stepped_at) if status.taken else -1,
            since_round=round(now - self._round_at) if status.rounds else -1,
            sent=status.traffic[0],
            received=status.traffic[1],
        )

    def _update_window(self, sample: _Sample) -> tuple[float, float]:
        """Returns the steps per second over the window, and the fraction of time spent waiting."""
        window = self._window
        has_recent_sample = bool(window) and sample.time - window[-1].time < 1.0
        if sample.steps_taken and not has_recent_sample:
            window.append(sample)
        # Drop the oldest sample for as long as the others still cover the window.
        while len(window) > 1:
            seconds_left = sample.time - window[1].time
            rounds_left = sample.rounds - window[1].rounds
            steps_left = sample.steps_taken - window[1].steps_taken
            periods_left = rounds_left if sample.rounds else steps_left
            if seconds_left < WINDOW_SECONDS or periods_left < WINDOW_ROUNDS:
                break
            window.popleft()
        if not window:
            return 0.0, 0.0
        oldest = window[0]
        seconds = sample.time - oldest.time
        if seconds <= 0:
            return 0.0, 0.0
        speed = (sample.steps_taken - oldest.steps_taken) / seconds
        waiting = (sample.waited - oldest.waited) / seconds
        return speed, min(1.0, max(0.0, waiting))

    def _new_loss(self, status: Status, now: float) -> list[float]:
        """Returns the mean loss since the last report; empty if it is not due, or not finite."""
        last_time, last_sum, last_count = self._last_loss_report
        count = status.losses - last_count
        # The first loss is reported at once.
        min_count = MIN_LOSS_STEPS if last_count else 1
        if now - last_time < MIN_LOSS_SECONDS or count < min_count:
            return []
        self._last_loss_report = (now, status.loss_sum, status.losses)
        loss = (status.loss_sum - last_sum) / count
        return [_four_digits(loss)] if math.isfinite(loss) else []


class History:
    """A machine's progress over all its starts, sampled less often as the run gets longer.

    Args:
        points: the points from the machine's earlier starts.
        interval: the minimum number of seconds between two points.
        events: the events from the machine's earlier starts.
    """

    def __init__(self, points: list[Point], interval: float, events: Sequence[Event] = ()) -> None:
        self.events = list(events)
        self.points = points
        self.interval = interval
        if points:
            self.interval = max(interval, (points[-1].time - points[0].time) / MAX_HISTORY_POINTS)
        self._last: Heartbeat | None = None
        self._losses: list[float] = []

    def add(self, heartbeat: Heartbeat, is_last: bool = False) -> bool:
        """Records a heartbeat that is being sent, and returns whether that added a point."""
        last = self._last
        self._losses.extend(heartbeat.losses[-1:])
        min_interval = self.interval / 4 if is_last else self.interval
        if last is not None and heartbeat.time - last.time < min_interval:
            return False
        speed = heartbeat.speed
        waiting = heartbeat.waiting
        if last is not None:
            seconds = heartbeat.time - last.time
            # An interval shorter than one step would give a speed that is zero or far too high.
            if heartbeat.speed * seconds >= 1:
                # The speed is capped, since a trainer that skips steps would seem very fast.
                speed = min(max(0, heartbeat.step - last.step) / seconds, 4 * heartbeat.speed)
            waiting = min(1.0, max(0.0, heartbeat.waited - last.waited) / seconds)
        has_stepped = last is None or heartbeat.step != last.step
        loss = _four_digits(fmean(self._losses)) if self._losses and has_stepped else None
        point = Point(
            time=round(heartbeat.time, 1),
            start=heartbeat.start,
            step=heartbeat.step_of_run,
            loss=loss,
            speed=_four_digits(speed),
            waiting=round(waiting, 3),
            share=heartbeat.share,
            bits=heartbeat.exchange[0] if heartbeat.exchange else None,
        )
        self.points.append(point)
        self._last = heartbeat
        self._losses = []
        if len(self.points) > MAX_HISTORY_POINTS:
            self._thin_out()
        return True

    def _thin_out(self) -> None:
        """Keeps the newest point of each period, so that many restarts do not evict old points."""
        times = [point.time for point in self.points]
        first_time = min(times)
        # This leaves about half of the maximum number of points.
        period = 2 * (max(times) - first_time) / MAX_HISTORY_POINTS
        self.interval = max(self.interval, period)
        newest = {(point.time - first_time) // self.interval: point for point in self.points[1:]}
        self.points = [self.points[0], *newest.values()]

    def add_event(self, heartbeat: Heartbeat, text: str) -> None:
        """Records an event, such as "has failed", with the time and step of a heartbeat."""
        event = Event(heartbeat.time, heartbeat.step_of_run, one_line(text, MAX_EVENT_TEXT))
        self.events = [*self.events, event][-MAX_EVENTS:]

    def to_bytes(self) -> bytes:
        """Serializes the history into the format that `read_history` and `read_events` parse."""
        return json.dumps([*self.points, *self.events], separators=(",", ":")).encode()


def event_between(before: Heartbeat, after: Heartbeat) -> str:
    """Returns the event between two heartbeats of one start; "" if nothing notable happened."""
    if after.state in ENDED and before.state not in ENDED:
        separator = " " if after.state == "stopped" else ": "
        return f"has {after.state}{separator if after.reason else ''}{after.reason}"
    if after.is_hung != before.is_hung:
        return "hangs" if after.is_hung else "makes progress again"
    if after.alone and not before.alone:
        return "trains alone"
    if after.takes_part and not before.takes_part:
        return "takes part again" if after.start > 1 else "takes part"
    return ""


def _four_digits(value: float) -> float:
    """Rounds to four significant digits, which keeps the stored JSON short."""
    return float(f"{value:.4g}")
