"""Periodically logs a run's progress: its traffic savings, and how long it waits for whom."""

from __future__ import annotations

import time
from collections.abc import Callable

from thinwire.algorithm.stats import RoundReport
from thinwire.base.busiest import fewer_or_more, ring_bytes, times_fewer
from thinwire.base.log import LOG
from thinwire.base.units import format_size
from thinwire.local_steps.runtime.group import Group
from thinwire.local_steps.worker.worker import Worker

FIRST, LONGEST = 60.0, 600.0
"""Seconds before the first log line. The interval then doubles each time, up to `LONGEST`."""


class Progress:
    """Accumulates the bytes and waits of one worker's rounds in this process, and logs them.

    Args:
        worker: a worker that has joined its group.
        group: that group.
        now: a clock that returns seconds. Tests pass their own.

    Attributes:
        seconds: the time from the first local step to the end of the last round.
        waited: the part of `seconds` that local steps spent waiting for the link or other workers.
    """

    def __init__(
        self, worker: Worker, group: Group, now: Callable[[], float] = time.perf_counter
    ) -> None:
        self._worker, self._group, self._now = worker, group, now
        self._began: float | None = None
        self.seconds = self.waited = 0.0
        self._gap, self._at_last_line = FIRST, (0.0, 0.0)
        self._sent = self._received = self._of_ddp = 0

    def step_ends(self) -> None:
        """Starts the clock at the first local step: a script may prepare its data before."""
        if self._began is None:
            self._began = self._now()

    def round_ended(self, report: RoundReport, step: int, waited: float) -> None:
        """Counts an applied round, and logs a line if one is due.

        Args:
            report: the round's report.
            step: the number of local steps that the run has taken.
            waited: the seconds for which the round blocked local steps, excluding its compute time.
        """
        worker = self._worker
        if self._began is None:
            return
        self.seconds, self.waited = self._now() - self._began, self.waited + waited
        if not worker.members.fixed:
            gradient = sum(p.numel() * p.element_size() for _, p in worker.named)
            # A hub's worker does not know how many others there are. DDP sends least with two.
            self._of_ddp += ring_bytes(gradient * report.local_steps, max(2, worker.present))
            self._sent, self._received = self._sent + report.sent, self._received + report.received
        if self.seconds - self._at_last_line[0] >= self._gap:
            self._log(report.round, step)

    @property
    def links(self) -> tuple[int, int]:
        """The bytes on this machine's link so far, and the bytes DDP would send (0 if unknown)."""
        stats = self._worker.stats
        link, ddp = max(self._sent, self._received), self._of_ddp
        if stats.link_meter is not None:
            link = max(stats.on_link()[:2])
        elif self._worker.members.fixed:
            link, ddp = stats.link, stats.ddp_link
        return link, 0 if stats.unknown else ddp

    def _log(self, round: int, step: int) -> None:
        seconds, waited = self.seconds - self._at_last_line[0], self.waited - self._at_last_line[1]
        self._gap, self._at_last_line = min(2 * self._gap, LONGEST), (self.seconds, self.waited)
        share, whom = min(1.0, waited / seconds), self._group.waited_for(self._worker)
        times = times_fewer(*self.links)
        LOG.info(
            "round %d, step %d: %s on the link so far%s. Waited %.0f %% of the last %.0f s%s",
            round, step, format_size(self.links[0]), f", {fewer_or_more(times)}" if times else "",
            100 * share, seconds, f", mostly for {whom}" * (share >= 0.005),
        )  # fmt: skip
