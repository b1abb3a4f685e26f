"""`H="auto"` and `late="auto"`: measures steps and rounds, and changes the schedule on all ranks.

Each rank sends its times with a round's first frames. When that round is applied, all ranks have
the same numbers, and `choose` gives them the same stage. It begins with a round that no rank has
begun to count, so a run with the finished schedule takes the same steps. Workers that come and go
may have missed numbers. With late="auto" each chooses alone. With H="auto" a choice is only a wish,
until the group has decided for all; see bucket/metadata.py.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Sequence
from statistics import median_low
from typing import Any, NamedTuple

from thinwire.algorithm.pacing import (
    COSTLY,
    NEAR,
    NEAR_IF_UNEQUAL,
    Cost,
    choose,
    delay,
    hurries,
    ladder,
    slowdown,
)
from thinwire.base.log import LOG, detail
from thinwire.base.schedules import H_at, Stage, Stages, density_turn
from thinwire.base.streams import has_streams, mark, memory_of
from thinwire.base.units import format_size
from thinwire.base.warning import log_warning
from thinwire.compress import Compressor
from thinwire.replica.site import local
from thinwire.replica.summary import expected_bytes
from thinwire.replica.worker import Worker

SLOW = 1.25
"""A warning names the cause if a run takes so many times as long as its steps."""
QUICK = 0.1
"""Seconds. A round that computes for less is slow only beside a tiny model, which is no fault."""
SETTLED = 448
"""After so many steps, the dense first rounds no longer count as a slow line."""


class Times(NamedTuple):
    """What a rank sends with a round; all ranks get the largest of each number.

    Args:
        step: microseconds of a local step.
        coding: microseconds for which the last round has computed.
        waited: microseconds for which it has waited; 0 if no round is measured.
        minus_waited: the same negated, so that the ranks get the smallest, too.
        size: the bytes of its update.
        next_size: the bytes of the next round's.
        settled_size: the bytes of an update once the density has stopped falling.
        blocks: 1 if the program waits for late rounds by itself, or the device has no room for one.
        far: 1 if the line is long.
    """

    step: int = 0
    coding: int = 0
    waited: int = 0
    minus_waited: int = 0
    size: int = 0
    next_size: int = 0
    settled_size: int = 0
    blocks: int = 0
    far: int = 0

    @property
    def wire(self) -> float:
        """The microseconds of the line itself, given the numbers of all ranks."""
        # A rank that comes early also waits for the others. If the last to come has hardly waited,
        # the line is fast. On a long one, though, it may have found the frames there already.
        least, middle = -self.minus_waited, (self.waited - self.minus_waited) / 2
        return middle if self.far else min(middle, 2 * least)


NUMBERS = len(Times._fields)
"""How many numbers `Pacer.note` returns."""


class Pacer:
    """Chooses the stages of one worker's rounds.

    Args:
        worker: its H or its lateness is "auto"; else this does nothing.
        now: returns seconds. Tests give their own.

    Attributes:
        overlaps: False once the program is known to wait for late rounds by itself.
        speed: this worker's steps for each of the fastest, whose steps H counts.
    """

    def __init__(self, worker: Worker, now: Callable[[], float] = time.monotonic) -> None:
        self._worker, self._now = worker, now
        self._began: float | None = None
        self._event: Any = None
        # The events before and after each step that the device may not have finished.
        self._queued: deque[tuple[Any, Any]] = deque(maxlen=32)
        self._has_room = True
        self._steps: deque[float] = deque(maxlen=32)
        self._last: tuple[int, float, float] | None = None
        self._agreed: deque[Times] = deque(maxlen=16)
        self._bytes: dict[tuple[Compressor, int], int] = {}
        self._warned_of_loss = self._warned_of_time = False
        self.overlaps, self.speed, self._multiple, self._near = True, 1.0, 1, NEAR
        # For late="auto", where H is the program's. A resumed run measures its line anew.
        self._lateness = Stages((Stage(0, H_at(worker.settings.H, 0), 1),))
        self._saw_first_round = False
        self._wish: list[int] = []
        self._adopted = Stages()

    @property
    def _stages(self) -> Stages | None:
        settings, members = self._worker.settings, self._worker.members
        if members.is_simulated or not members.has_peers or settings.timed:
            return None
        return self._lateness if settings.late == "auto" else settings.auto_stages

    def follow_ratio(self, steps: Sequence[int], own: int) -> None:
        """Takes the steps that each worker takes in the same time, and those of this one."""
        self._multiple, self.speed = max(steps), own / max(steps) or 1.0
        self._near = NEAR if len(set(steps)) == 1 else NEAR_IF_UNEQUAL

    def _whole(self, H: int) -> int:
        """Returns the nearest H with which a round ends with a step of every worker."""
        return self._multiple * max(1, round(H / self._multiple))

    def late_at(self, round: int) -> int:
        """Returns after how many local steps a round is applied."""
        return self._worker.settings.late_at(round, self._lateness.at(round).late)

    def step_begins(self) -> None:
        """Notes that the program has control again, and no longer waits for a round."""
        self._began, self._event = self._now(), self._mark()

    def step_ends(self) -> None:
        """Notes the end of a local step."""
        # The host only queues a step, so its clock says little of a device.
        if self._event is not None and (ended := self._mark()) is not None:
            self._queued.append((self._event, ended))
            self._read_events()
        elif self._began is not None:
            self._steps.append(self._now() - self._began)

    def round_begins(self) -> None:
        """Waits for the steps that are queued, which would else count as the round's time."""
        if self._queued and self._stages:
            self._queued[-1][1].synchronize()
            self._read_events()

    def _mark(self) -> Any:
        device = next((p.device for _, p in self._worker.named), self._worker.device)
        return mark(device, timed=True) if has_streams(device) else None

    def _read_events(self) -> None:
        while self._queued and all(event.query() for event in self._queued[0]):
            began, ended = self._queued.popleft()
            self._steps.append(began.elapsed_time(ended) / 1e3)

    def _finds_room(self, round: int) -> bool:
        """Returns whether the device has the memory for a late round; logs once if it has not."""
        worker, device = self._worker, self._worker.device
        # Once a round was late, the peak includes it.
        tried = self._stages is None or any(stage.late for stage in self._stages.chosen)
        if tried or not (self._has_room and has_streams(device)):
            return self._has_room
        # The script may need more by now than in the steps that runtime/placement.py has seen.
        usable, peak, _ = memory_of(device)
        free = usable - peak
        # A copy of the parameters, then the update and its frames.
        needed = sum(local(p).nbytes for _, p in worker.named) + 4 * worker.spans.d
        if needed > free:
            self._has_room = False
            LOG.info(
                "round %d: %s has %s free at its peak, and a late round needs about %s. So "
                "H='auto' overlaps no rounds; a smaller batch would make room",
                round, device, format_size(max(0, free)), format_size(needed),
            )  # fmt: skip
        return self._has_room

    @property
    def step_seconds(self) -> float:
        """What a local step takes; 0 before one is measured."""
        return median_low(self._steps) if self._steps else 0.0

    @property
    def quick_step_seconds(self) -> float:
        """What a step takes that neither a round nor another program holds up; 0 at first."""
        return sorted(self._steps)[len(self._steps) // 8] if self._steps else 0.0

    def round_ended(self, round: int, coding: float, waited: float) -> None:
        """Notes the seconds for which a round has computed, and has waited for other workers."""
        self._last = round, coding, waited
        self._saw_first_round |= round == 0

    def note(self, round: int) -> list[int]:
        """Returns the `Times` that travel with a round."""
        if not self._stages:
            return []
        last, self._last = self._last, None
        if last is None or not self._steps:
            return list(Times())
        # The median, so that an evaluation between two steps does not count.
        seconds = self.step_seconds * self.speed, *last[1:]
        step, coding, waited = (max(1, int(1e6 * s)) for s in seconds)
        sizes = map(self._bytes_of, (last[0], round + 1, 1 << 30))
        budget = self._worker.placement.budget
        overlaps = self.overlaps and budget.overlaps and self._finds_room(round)
        flags = not overlaps, getattr(self._worker.members.transport, "far", False)
        return list(Times(step, coding, waited, -waited, *sizes, *map(int, flags)))

    def decide(self, noted: list[int], first: int, position: int) -> None:
        """Changes the schedule if the ranks' times call for it.

        Args:
            noted: the largest of each number in all ranks' notes.
            first: the first round that may change.
            position: the local steps that the run has taken.
        """
        times, settings = Times(*noted), self._worker.settings
        if not (stages := self._stages) or not times.minus_waited:
            return
        self._agreed.append(times)
        if len(self._agreed) < 2:
            return
        now, cost = stages.at(first), self._cost(times.next_size, first)
        if settings.auto_stages:
            H, Hs = self._whole(now.H), [*map(self._whole, ladder(position))]
            kept = now._replace(H=H, late=min(now.late, H))
            stage = choose(kept, first, cost, Hs, not times.blocks, self._near)
            if times.next_size > times.settled_size:
                stage = stage._replace(hurry=hurries(now, self._cost(times.settled_size, first)))
        else:
            now = now._replace(H=H_at(settings.H, first // settings.fragments + 1))
            stage = choose(now, first, cost, [now.H], overlaps=not times.blocks)
            # Rounds of several fragments are on their way at once, and one on time would pass them.
            stage = stage._replace(late=max(stage.late, int(settings.fragments > 1)))
        if settings.auto_stages and not self._worker.members.fixed:
            self._wish = list(stage[1:]) if stage[1:] != now[1:] else []
        elif stage[1:] != now[1:]:
            self._follow(stages.then([stage._replace(first=first)]), cost)
        if self._worker.members.is_first and settings.auto_stages:
            self._warn(stage, cost, position, times.coding / 1e6)

    def take_wish(self) -> list[int]:
        """Returns once the H, lateness and hurry that this worker would change to; else []."""
        wish, self._wish = self._wish, []
        return wish

    def adopt(self, chosen: list[list[int]]) -> None:
        """Takes the schedule that the group has decided."""
        if (stages := Stages().then(chosen)) == self._adopted:
            return
        self._adopted, self._wish = stages, []
        if len(self._agreed) < 2:
            self._worker.follow(stages)
        else:
            self._follow(stages, self._cost(self._agreed[-1].next_size, stages.chosen[-1].first))

    def _cost(self, size: int, round: int) -> Cost:
        """Returns how long a round with updates of this size will take, judging by the last."""
        # Early rounds differ much in size, so they are forgotten sooner. The oldest is left out:
        # the first round of a process also connects, and loads kernels.
        last, step = list(self._agreed)[1:][-max(3, round // 4) :], self._agreed[-1].step
        coding = median_low(times.coding for times in last)
        wire = [times.wire * size / times.size / step for times in last]
        return Cost(coding / step, wire, self._worker.settings.fragments)

    def _follow(self, stages: Stages, cost: Cost) -> None:
        """Takes a schedule with a new last stage, and logs that."""
        worker, settings, times = self._worker, self._worker.settings, self._agreed[-1]
        if settings.auto_stages:
            worker.follow(stages)
        else:
            self._lateness = stages
            plain = isinstance(settings.H, int) and settings.in_step and settings.fragments == 1
            if plain and worker.members.fixed and self._saw_first_round and worker.summary:
                worker.summary.stages = stages
        if worker.members.is_first:
            stage, step = stages.chosen[-1], times.step / 1e6
            sparser = "; updates reach their final size sooner" * stage.hurry
            overlap = (
                f"runs beside the next {stage.late}" if stage.late else "training waits for it"
            )
            detail(
                "from round %d on, a round begins every %d steps, and %s%s. Measured: a step takes "
                "%.2g s, and a round %.2g s of coding and up to %.2g s on the wire",
                stage.first, stage.H, overlap, sparser,
                step, cost.coding * step, cost.slow * step,
            )  # fmt: skip

    def _warn(self, stage: Stage, cost: Cost, position: int, coding: float) -> None:
        """Warns once each if rounds cost loss, and time; `coding` is their seconds of computing."""
        if delay(stage) > COSTLY and not self._warned_of_loss:
            self._warned_of_loss = True
            log_warning(
                "slow-rounds",
                "a round takes as long as %.0f local steps, so the run takes H=%d and late=%d. "
                "That can cost a few percent of loss, most in short runs. To wait for each round "
                "instead, give H=8", cost.coding + cost.slow, stage.H, stage.late,
            )  # fmt: skip
        slow, waits = slowdown(stage, cost), cost.waits(stage.late)
        if slow > SLOW and position >= SETTLED and not self._warned_of_time:
            self._warned_of_time = True
            log_warning(
                "slow-rounds",
                "workers %s for %.0f %% of the time. Longer rounds would cost too much loss this "
                "early in a run; they grow as it goes on. To be faster at that price, give a "
                "larger H",
                "wait for the line" if waits > cost.coding else "encode and decode updates",
                100 * max(waits, cost.coding) / (stage.H * slow),
                mild=waits <= cost.coding and coding < QUICK,
            )  # fmt: skip

    def _bytes_of(self, round: int) -> int:
        worker, settings = self._worker, self._worker.settings
        C = settings.compressor.in_round(density_turn(settings.H, round // settings.fragments))
        if (key := (C, worker.spans.d)) not in self._bytes:
            self._bytes[key] = expected_bytes(C, worker.spans)
        return self._bytes[key]
