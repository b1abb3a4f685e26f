"""Turns a script's counts into speed, loss and waiting, and keeps a history of bounded size."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

from thinwire.script.joined.channel import Status
from thinwire_cli.join.heartbeat import RECENT, Heartbeat, Point

WINDOW = 60.0
"""Speed and waiting are those of so many seconds, or of `ROUNDS` rounds if these take longer."""
ROUNDS = 4
IDLE, IDLE_STEPS = 5.0, 5
"""A script has paused if it has taken no step for so many seconds, and for so many steps' time."""
LOSS_SECONDS, LOSS_STEPS = 1.0, 5
"""A recent loss is the mean of at least so many seconds, and at least so many steps."""
POINTS = 300
"""The most points of a history; then every other one is dropped."""


class _Counts(NamedTuple):
    time: float
    taken: int
    rounds: int
    waited: float


class Meter:
    """Follows the status of one start of a script. Times are those of `time.monotonic`."""

    def __init__(self) -> None:
        self._begin()

    def _begin(self) -> None:
        self._counts: deque[_Counts] = deque(maxlen=4096)
        self._taken, self._stepped, self._step_seconds = 0, math.inf, math.inf
        self._loss_from = (-math.inf, 0.0, 0)

    def measured(self, record: Heartbeat, status: Status, now: float) -> Heartbeat:
        """Returns a record with what a status shows."""
        if status.taken < self._taken:  # torchrun has started the script again.
            self._begin()
        waited = status.waited + (max(0.0, now - status.waits_since) if status.waits_since else 0)
        if status.taken > self._taken:
            seconds = (now - self._stepped) / (status.taken - self._taken)
            if seconds > 0:
                self._step_seconds = min(seconds, 1.1 * self._step_seconds)
        if status.taken > self._taken or status.waits_since:
            self._taken, self._stepped = status.taken, now
        # Its first steps may compile, and it has no measure yet.
        is_idle = status.rounds > 1 and now - self._stepped > max(
            IDLE, IDLE_STEPS * self._step_seconds
        )
        speed, waiting = self._rates(_Counts(now, status.taken, status.rounds, waited))
        return replace(
            record,
            step=status.step,
            steps=status.steps,
            reached=max(record.reached, status.step * (status.taken > 0)),
            round=status.round,
            losses=[*record.losses, *self._new_loss(status, now)][-RECENT:],
            speed=_short(speed * status.worth),
            waiting=round(waiting, 3),
            waited=round(waited, 1),
            first_step=status.first_step,
            holds=status.holds,
            has_rounds=status.rounds > 0,
            idle_at=status.step * is_idle,
        )

    def _rates(self, new: _Counts) -> tuple[float, float]:
        counts = self._counts
        if new.taken and not (counts and new.time - counts[-1].time < 1.0):
            counts.append(new)
        while len(counts) > 1:
            if new.time - counts[1].time < WINDOW or new.rounds - counts[1].rounds < ROUNDS:
                break
            counts.popleft()
        if not counts or (seconds := new.time - counts[0].time) <= 0:
            return 0.0, 0.0
        waiting = (new.waited - counts[0].waited) / seconds
        return (new.taken - counts[0].taken) / seconds, min(1.0, max(0.0, waiting))

    def _new_loss(self, status: Status, now: float) -> list[float]:
        since, total, steps = self._loss_from
        if now - since < LOSS_SECONDS or status.losses - steps < (LOSS_STEPS if steps else 1):
            return []
        self._loss_from = now, status.loss_sum, status.losses
        loss = (status.loss_sum - total) / (status.losses - steps)
        return [_short(loss)] if math.isfinite(loss) else []


class History:
    """A machine's points over all its starts; the longer the run, the further apart.

    Args:
        points: those of its earlier starts.
        gap: the least seconds between two.
    """

    def __init__(self, points: list[Point], gap: float) -> None:
        self.points, self.gap = points, gap
        if points:
            self.gap = max(gap, (points[-1].time - points[0].time) / POINTS)
        self._last: Heartbeat | None = None
        self._losses: list[float] = []

    def add(self, record: Heartbeat, is_last: bool = False) -> bool:
        """Takes each record that is written; returns whether that has added a point."""
        last, self._losses = self._last, [*self._losses, *record.losses[-1:]]
        if last is not None and record.time - last.time < (self.gap / 4 if is_last else self.gap):
            return False
        speed, waiting = record.speed, record.waiting
        if last is not None:
            seconds = record.time - last.time
            # A trainer that skips steps is not fast.
            speed = min(max(0, record.step - last.step) / seconds, 4 * record.speed)
            waiting = min(1.0, max(0.0, record.waited - last.waited) / seconds)
        has_stepped = last is None or record.step != last.step
        loss = _short(fmean(self._losses)) if self._losses and has_stepped else None
        at = round(record.time, 1)
        self.points.append(
            Point(at, record.start, record.step, loss, _short(speed), round(waiting, 3))
        )
        self._last, self._losses = record, []
        if len(self.points) > POINTS:
            self.points, self.gap = self.points[-1::-2][::-1], 2 * self.gap
        return True


def _short(value: float) -> float:
    return float(f"{value:.4g}")
