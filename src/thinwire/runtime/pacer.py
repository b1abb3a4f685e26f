"""`H="auto"`: measures local steps and rounds, and changes the schedule on all ranks alike.

Each rank sends its times with a round's first frames. When that round is applied, all ranks have
the same numbers, and `choose` gives them the same stage. It begins with a round that no rank has
begun to count, so a run with the finished schedule takes the same steps.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from statistics import median_low

from thinwire.algorithm.pacing import COSTLY, choose, delay, slowdown
from thinwire.algorithm.stats import RoundReport
from thinwire.base.log import LOG
from thinwire.base.schedules import Stage, Stages, density_turn
from thinwire.compress import Compressor
from thinwire.replica.summary import expected_bytes
from thinwire.replica.worker import Worker

NUMBERS = 6
"""How many numbers `Pacer.note` returns."""
SLOW = 1.25
"""A warning names a line on which a run takes so many times as long."""
SETTLED = 448
"""After so many steps, the dense first rounds no longer count as a slow line."""


class Pacer:
    """Chooses the stages of one worker's rounds.

    Args:
        worker: its H is "auto"; else this does nothing.
        now: returns seconds. Tests give their own.

    Attributes:
        overlaps: False once the program is known to wait for late rounds by itself.
    """

    def __init__(self, worker: Worker, now: Callable[[], float] = time.monotonic) -> None:
        self._worker, self._now = worker, now
        self._began: float | None = None
        # Medians, so that an evaluation or the first load of a kernel does not count.
        self._steps: deque[float] = deque(maxlen=32)
        self._seconds_a_byte: deque[float] = deque(maxlen=3)
        self._bytes: dict[tuple[Compressor, int], int] = {}
        self._warned_of_loss = self._warned_of_time = False
        self.overlaps = True

    @property
    def _stages(self) -> Stages | None:
        return self._worker.settings.auto_stages if self._worker.members.has_peers else None

    def step_begins(self) -> None:
        """Notes that the program has control again, and no longer waits for a round."""
        self._began = self._now()

    def step_ends(self) -> None:
        """Notes the end of a local step."""
        if self._began is not None:
            self._steps.append(self._now() - self._began)

    def round_ended(self, report: RoundReport) -> None:
        """Notes how long a round took."""
        if self._stages and report.took and not (report.skipped or report.dropped):
            self._seconds_a_byte.append(report.took / self._bytes_of(report.round))

    def note(self, round: int) -> list[int]:
        """Returns the microseconds that travel with a round; zeros until they are measured.

        They are a step's, then the next round's and a settled round's, each with both signs: a
        note gives the largest of all ranks' numbers, and so their smallest, too. The last number
        is 1 if this rank cannot overlap.
        """
        if not self._stages:
            return []
        if len(self._seconds_a_byte) < 2 or not self._steps:
            return [0] * NUMBERS
        each = median_low(self._seconds_a_byte)
        seconds = median_low(self._steps), *(each * self._bytes_of(r) for r in (round + 1, 1 << 30))
        step, following, settled = (max(1, int(1e6 * s)) for s in seconds)
        return [step, following, -following, settled, -settled, int(not self.overlaps)]

    def decide(self, noted: list[int], first: int, position: int) -> None:
        """Changes the schedule if the ranks' times call for it.

        Args:
            noted: the largest of each number in all ranks' notes.
            first: the first round that may change.
            position: the local steps that the run has taken.
        """
        step, most, minus_least, most_settled, minus_least_settled, waits = noted
        if not (stages := self._stages) or not minus_least:
            return
        # A rank that comes early waits for the others, and one that comes late finds their frames
        # there. The middle of the two is the time of the round itself.
        needs = (most - minus_least) / (2 * step)
        settled = (most_settled - minus_least_settled) / (2 * step)
        now, speaks = stages.at(first), self._worker.members.is_first
        stage = choose(now, first, needs, settled, position, overlaps=not waits)
        if stage[1:] != now[1:]:
            self._worker.follow(stages.then([stage]))
            if speaks:
                LOG.info(
                    "a round takes %.3g s, and a step %.3g s: from round %d on, H=%d and late=%d%s."
                    " The schedule gains %s", needs * step / 1e6, step / 1e6, first, stage.H,
                    stage.late, ", with fewer entries" * (stage.hurry and needs > settled),
                    tuple(stage),
                )  # fmt: skip
        if speaks:
            self._warn(stage, needs, position)

    def _warn(self, stage: Stage, needs: float, position: int) -> None:
        """Warns once each if the line costs loss, and if it costs time."""
        if delay(stage) > COSTLY and not self._warned_of_loss:
            self._warned_of_loss = True
            LOG.warning(
                "a round takes as long as %.0f local steps, so the run takes H=%d and late=%d. "
                "That can cost a few percent of loss, most in short runs. To wait for the line "
                "instead, give H=8", needs, stage.H, stage.late,
            )  # fmt: skip
        slow = slowdown(stage, needs)
        if slow > SLOW and position >= SETTLED and not self._warned_of_time:
            self._warned_of_time = True
            LOG.warning(
                "workers wait for the line for %.0f %% of the time. Longer rounds would cost too "
                "much loss this early in a run; they grow as it goes on. To wait less at that "
                "price, give a larger H", 100 * (1 - 1 / slow),
            )  # fmt: skip

    def _bytes_of(self, round: int) -> int:
        worker = self._worker
        C = worker.settings.compressor.in_round(density_turn(worker.settings.H, round))
        if (key := (C, worker.spans.d)) not in self._bytes:
            self._bytes[key] = expected_bytes(C, worker.spans)
        return self._bytes[key]
