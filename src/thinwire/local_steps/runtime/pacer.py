"""`H="auto"` and `late="auto"`: measures steps and rounds, and changes the schedule on all ranks.

Each rank sends its times with a round's first frames. When that round is applied, all ranks have
the same numbers, and algorithm/pacing.py gives them the same stage. That stage begins with a round
whose steps no rank has begun to count, so a replay of the final schedule takes the same steps.
Until rounds have been timed, a probe of the link provides the estimates.

Workers that come and go may have missed some times. With late="auto" each chooses alone. With
H="auto" the writer of a round's manifest chooses for all; see
local_steps/join_protocol/rounds/protocol.py.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Sequence
from statistics import fmean, median_low
from typing import Any, NamedTuple

import torch

from thinwire.algorithm.compress import Compressor
from thinwire.algorithm.compress.staged import in_stage
from thinwire.algorithm.exchange import Auto, Sharded
from thinwire.algorithm.pacing import (
    TIGHT_TIME_TOLERANCE,
    USUAL_DELAY,
    Budget,
    Run,
    first_stages,
    next_lateness,
    next_stage,
)
from thinwire.algorithm.routes import Route, RouteKind
from thinwire.algorithm.waits import KEPT_ROUNDS, Timing, Wait, WaitEstimate, probe_sizes
from thinwire.base.flat import Spans
from thinwire.base.log import LOG, detail
from thinwire.base.schedules import FLUSH_SMALL, H_at, Stage, Stages, sparsity_at
from thinwire.base.streams import has_streams, mark, memory_of
from thinwire.base.units import format_size
from thinwire.local_steps.runtime.forecaster import Baseline, Forecaster, Situation
from thinwire.local_steps.worker.site import local
from thinwire.local_steps.worker.summary import expected_bytes
from thinwire.local_steps.worker.worker import Worker

CODING_ON_CPU = 6e-8
CODING_ON_GPU = 5e-10
"""The assumed seconds of a round's computation per parameter of a rank, on one core and on a GPU.
They are used until rounds have been timed."""
MAX_CODING_THREADS = 4
"""More threads than this hardly speed up compression."""
FORECAST_ROUND = 6
"""Without a probe, a forecast waits for this round, whose small updates reveal the latency."""
JITTER_ROUNDS = 8
"""The number of rounds over which the workers' waits for each other are measured."""
UNKNOWN = -(1 << 50)
"""Marks a negated field of `Times` as unknown; any rank's known value wins the maximum."""


class Times(NamedTuple):
    """The measurements that a rank sends with a round; all ranks get the maximum of each field.

    A negated field gives them the minimum. Times are in microseconds.

    Args:
        step: the duration of a local step.
        coding: the time that the last round spent computing.
        waited: the time that the last round spent waiting; 0 if no round was measured.
        minus_waited: `waited`, negated.
        size: the bytes of the last round's update.
        transferred: the time that the last round spent moving updates to and from a store.
        blocks: 1 if the script itself waits for overlapped rounds, or the GPU lacks the memory.
        far: 1 if the link has a high latency.
        position: the number of steps that the run has taken.
        minus_left: the number of steps that the run has left, negated.
        minus_alone: the time in which this machine would train on one step's samples of all
            machines, negated.
        minus_usual_wait: `_usual` of the last rounds' waits, negated; 0 if there are too few.
    """

    step: int = 0
    coding: int = 0
    waited: int = 0
    minus_waited: int = 0
    size: int = 0
    transferred: int = 0
    blocks: int = 0
    far: int = 0
    position: int = 0
    minus_left: int = UNKNOWN
    minus_alone: int = UNKNOWN
    minus_usual_wait: int = 0

    @property
    def wire(self) -> float:
        """The microseconds spent on the link itself, given the maximums over all ranks."""
        # A rank that arrives early also waits for the others. If the last rank has hardly waited,
        # the link is fast, unless the frames were there already: at a store or a listener, or on a
        # high-latency link.
        least = -self.minus_waited
        if self.transferred:
            return max(least, self.transferred)
        middle = (self.waited + least) / 2
        return middle if self.far else min(middle, 2 * least)


NUMBERS = len(Times._fields)
"""How many numbers `Pacer.note` returns."""


class _Measured(NamedTuple):
    """The timings of the last rounds in seconds, which are the same on all ranks."""

    waits: WaitEstimate = WaitEstimate()
    codings: tuple[float, ...] = ()
    guessed_coding: float = 0.0

    def after(self, times: Times) -> _Measured:
        if not times.minus_waited:
            return self
        waits = self.waits.after(Timing(times.size, times.wire / 1e6))
        codings = (*self.codings, times.coding / 1e6)[-KEPT_ROUNDS:]
        return self._replace(waits=waits, codings=codings)

    def jitter(self, times: Times) -> float:
        """Returns the seconds for which even the slowest worker waits for others in a round.

        That happens if workers take turns being last. No schedule helps against a worker that
        is always last, and `Times.step` already includes its time.
        """
        on_link = _usual([each.seconds for each in self.waits.rounds])
        return max(0.0, -times.minus_usual_wait / 1e6 - on_link) if on_link else 0.0

    def coding(self, count: int) -> float:
        # A process's first round also loads kernels.
        return median_low(self.codings[1:][-count:] or (self.guessed_coding,))


class Pacer:
    """Chooses the stages of one worker's rounds: their H, overlap and sparsity.

    Args:
        worker: the worker. The pacer does nothing unless its H or `late` is "auto".
        now: a clock that returns seconds. Tests pass their own.
        route: how the worker's updates travel.

    Attributes:
        overlaps: False once the script itself is known to wait for late rounds.
        speed: this worker's steps per step of the fastest worker, whose steps H counts.
        last_step: the run's position at which the script ends; 0 if that is not known.
        baseline: the single-machine timings that the forecast compares the run with.
    """

    def __init__(
        self,
        worker: Worker,
        now: Callable[[], float] = time.perf_counter,
        route: RouteKind = "peers",
    ) -> None:
        self.overlaps = True
        self.speed = 1.0
        self.last_step = 0
        self.baseline = Baseline()
        self._worker = worker
        self._now = now
        self._route_kind = route
        self._created = now()
        self._began: float | None = None
        self._event: Any = None
        # The events before and after each step that the device may not have finished.
        self._queued: deque[tuple[Any, Any]] = deque(maxlen=32)
        self._has_room = True
        self._steps: deque[float] = deque(maxlen=32)
        self._last_round = Times()
        self._waited: deque[float] = deque(maxlen=JITTER_ROUNDS)
        self._measured = _Measured()
        self._agreed = Times()
        self._bytes: dict[tuple[Compressor, Spans], int] = {}
        self._multiple = 1
        # This machine's share of a step's samples, the largest one, and the machines without any.
        self._share: float | None = None
        self._largest_share: float | None = None
        self._left_out = 0
        self._has_taken_probe = False
        # For late="auto", where the script sets H. A resumed run measures its link again.
        self._lateness = Stages((Stage(0, H_at(worker.settings.H, 0), 1),))
        self._saw_first_round = False
        self._adopted = Stages()
        self._forecaster: Forecaster | None = None

    @property
    def _stages(self) -> Stages | None:
        settings, members = self._worker.settings, self._worker.members
        if members.is_simulated or not members.has_peers or settings.timed:
            return None
        return self._lateness if settings.late == "auto" else settings.auto_stages

    @property
    def _route(self) -> Route:
        return route_of(self._worker, self._route_kind, self._left_out)

    def follow_ratio(self, steps: Sequence[int], samples: Sequence[int], own: int) -> None:
        """Records how the work is divided among the machines.

        Args:
            steps: the number of steps that each machine takes in the same time.
            samples: the number of samples in each machine's step.
            own: this machine's index.
        """
        self._multiple = max(steps)
        self.speed = steps[own] / max(steps) or 1.0
        work = [n * each for n, each in zip(steps, samples, strict=True)]
        self._share = work[own] / sum(work)
        self._largest_share = max(work) / sum(work)
        self._left_out = work.count(0)

    def late_at(self, round: int) -> int:
        """Returns after how many local steps a round is applied."""
        return self._worker.settings.late_at(round, self._lateness.at(round).late)

    # Measuring.

    def step_begins(self) -> None:
        """Starts timing a step: the script has control again, and no longer waits for a round."""
        self._began, self._event = self._now(), self._mark()

    def step_ends(self) -> None:
        """Records the end of a local step."""
        # The host only queues a step, so its clock says little about the time on a device.
        if self._event is not None and (ended := self._mark()) is not None:
            self._queued.append((self._event, ended))
            self._read_events()
        elif self._began is not None:
            self._steps.append(self._now() - self._began)

    def round_begins(self) -> None:
        """Waits for the queued steps, which would otherwise count towards the round's time."""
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
        # Once a round has been late, the peak includes its memory.
        tried = self._stages is None or any(stage.late for stage in self._stages.chosen)
        if tried or not (self._has_room and has_streams(device)):
            return self._has_room
        # The script may need more by now than in the steps that placement.py has seen.
        usable, peak, _ = memory_of(device)
        free = usable - peak
        # A copy of the parameters, then the update and its frames.
        needed = sum(local(p).nbytes for _, p in worker.named) + 4 * worker.spans.d
        if needed > free:
            self._has_room = False
            LOG.info(
                "round %d: %s has %s free at its peak, and an overlapped round needs about %s. So "
                "H='auto' overlaps no rounds; a smaller batch would make room",
                round, device, format_size(max(0, free)), format_size(needed),
            )  # fmt: skip
        return self._has_room

    @property
    def step_seconds(self) -> float:
        """The median duration of recent local steps in seconds; 0 before any is measured."""
        return median_low(self._steps) if self._steps else 0.0

    @property
    def quick_step_seconds(self) -> float:
        """The seconds of a step that no round or other process delays; 0 before any is measured."""
        return sorted(self._steps)[len(self._steps) // 8] if self._steps else 0.0

    def round_ended(
        self, round: int, coding: float, waited: float, transferred: float = 0.0
    ) -> None:
        """Records the seconds that a round spent computing, waiting and transferring updates."""
        settings = self._worker.settings
        turn = round // settings.fragments
        self._waited.append(waited)
        self._last_round = Times(
            coding=_microseconds(coding),
            waited=_microseconds(waited),
            minus_waited=-_microseconds(waited),
            size=self._size(turn, sparsity_at(settings.H, turn)),
            transferred=int(1e6 * transferred),
            minus_usual_wait=-int(1e6 * _usual([*self._waited])),
        )
        self._saw_first_round |= round == 0

    def note(self, round: int, position: int = 0) -> list[int]:
        """Returns the `Times` to send with a round that begins after `position` steps."""
        if not self._stages:
            return []
        worker = self._worker
        times = self._last_round
        self._last_round = Times()
        if not self._steps:
            return list(Times(position=position))
        # The median, so that an evaluation between two steps does not count.
        step = _microseconds(self.step_seconds * self.speed)
        share = 1 / self._route.N if self._share is None else self._share
        overlaps = self.overlaps and worker.placement.budget.overlaps and self._finds_room(round)
        overlaps = overlaps and worker.may_overlap
        # A slower machine can only estimate the steps of the fastest.
        knows_end = self.speed == 1 and self.last_step >= max(1, position)
        times = times._replace(
            step=step,
            blocks=int(not overlaps),
            far=int(getattr(worker.members.transport, "far", False)),
            position=position,
            minus_left=position - self.last_step if knows_end else UNKNOWN,
            minus_alone=self._minus_alone(step, share),
        )
        return list(times)

    def _minus_alone(self, step: int, share: float) -> int:
        return -round(1e6 * self.baseline.alone_seconds(step / 1e6, share)) or UNKNOWN

    # Choosing.

    @property
    def awaits_probe(self) -> bool:
        """Whether H is "auto", the model is large enough for a probe, and none has run yet."""
        if self._has_taken_probe:
            return False
        worker = self._worker
        is_auto = self._stages is not None and worker.settings.auto_stages is not None
        return is_auto and bool(probe_sizes(worker.whole_spans.d))

    @property
    def knows_run(self) -> bool:
        """Whether this worker has timed its steps, and counts them as the run does."""
        return bool(self._steps) and self.speed == 1 and self._share != 0

    def first_note(self, position: int, is_last: bool) -> list[int]:
        """Returns the `Times` for `take_probe`; `is_last` if no steps may follow the next round."""
        device = self._worker.device
        each = round_seconds(1, device)
        times = Times(*self.note(0, position))
        times = times._replace(coding=_microseconds(each * self._worker.spans.d))
        if times.step and self._largest_share is not None:
            # Joined machines have not compared their times yet; each takes its share in this time.
            times = times._replace(minus_alone=self._minus_alone(times.step, self._largest_share))
        return list(times._replace(minus_left=0) if is_last else times)

    def take_probe(self, probed: Wait | None, noted: list[int]) -> None:
        """Records the probe's estimates, which are used until rounds have been timed.

        Args:
            probed: a round's expected wait in seconds; None if that is not known.
            noted: the elementwise maximum of the ranks' `first_note`.
        """
        self._has_taken_probe = True
        self._agreed = Times(*noted)
        self._measured = _Measured(WaitEstimate(probed), guessed_coding=self._agreed.coding / 1e6)

    def first_stages(self) -> Stages:
        """Returns the schedule with which this worker would begin a run."""
        times = self._agreed
        budget = self._budget(self._measured, times, 0)
        if budget is None:
            return Stages()
        return Stages().then(first_stages(budget, self._run(times, times.position)))

    def begin_with(self, stages: Stages) -> None:
        """Adopts the schedule with which the run begins."""
        self._adopted = stages
        self._follow(stages)
        self._revise_forecast(0)

    def proposal(self, noted: list[int], stages: Stages, round: int, first: int) -> Stage | None:
        """Returns the stage of H="auto" from round `first` on; None to keep the previous stage.

        This changes nothing, so a round's own thread may call it.

        Args:
            noted: the elementwise maximum of all ranks' notes in `round`.
            stages: the schedule so far.
            round: the last round that has begun.
            first: the first round that may change.
        """
        times = Times(*noted)
        budget = self._budget(self._measured.after(times), times, first)
        if budget is None:
            return None
        position = times.position + sum(stages.at(r).H for r in range(round + 1, first))
        now = stages.at(first)
        stage = next_stage(now, first, budget, self._run(times, position))
        return _if_changed(stage, now, first)

    def decide(self, noted: list[int], round: int, first: int) -> None:
        """Records the ranks' times, and changes the schedule if they call for it.

        Args:
            noted: the elementwise maximum of all ranks' notes.
            round: the round that carried these notes.
            first: the first round that may change.
        """
        stages = self._stages
        if not stages:
            return
        is_auto = self._worker.settings.auto_stages is not None
        stage = None
        if is_auto and self._worker.members.fixed:
            stage = self.proposal(noted, stages, round, first)
        self._agreed = Times(*noted)
        self._measured = self._measured.after(self._agreed)
        if not is_auto:
            stage = self._next_lateness(stages.at(first), first)
        if stage is not None:
            self._follow(stages.then([stage]))
        if is_auto:
            self._revise_forecast(round)

    def adopt(self, chosen: list[list[int]]) -> None:
        """Adopts the schedule that the group has chosen."""
        stages = Stages().then(chosen)
        if stages != self._adopted:
            known = self._adopted
            self._adopted = stages
            self._worker.follow(stages)
            self._log_new(stages, known)

    def _next_lateness(self, now: Stage, first: int) -> Stage | None:
        settings = self._worker.settings
        budget = self._budget(self._measured, self._agreed, first)
        if budget is None:
            return None
        turn = first // settings.fragments
        cost = budget.cost(turn, 0)._replace(rounds=settings.fragments)
        now = now._replace(H=H_at(settings.H, turn + 1))
        stage = next_lateness(now, first, cost, overlaps=not self._agreed.blocks)
        # Rounds of several fragments are in flight at once, and a blocking one would overtake them.
        stage = stage._replace(late=max(stage.late, int(settings.fragments > 1)))
        return _if_changed(stage, now, first)

    def _budget(self, measured: _Measured, times: Times, round: int) -> Budget | None:
        """Estimates a round's cost from the last rounds; None if there are no measurements."""
        # Early rounds vary a lot in size, so they are forgotten sooner.
        count = max(3, round // 4)
        waits = measured.waits.waits(count)
        if not (waits and times.step):
            return None
        step = times.step / 1e6
        jitter = measured.jitter(times)
        return Budget(
            coding=measured.coding(count) / step,
            waits=[Wait(wait.latency + jitter, wait.per_byte).in_steps(step) for wait in waits],
            size=self._size,
            knows_latency=measured.waits.knows_latency,
            # A shorter wait is within what counts as equally fast.
            take_turns=jitter > (TIGHT_TIME_TOLERANCE - 1) * USUAL_DELAY * step,
        )

    def _run(self, times: Times, position: int) -> Run:
        total = 0 if times.minus_left == UNKNOWN else times.position - times.minus_left
        return Run(position, total, not times.blocks, self._route.is_billed, self._multiple)

    def _size(self, round: int, sparsity: int) -> int:
        """Returns the bytes of a whole worker's update, which are the same on all its ranks."""
        worker = self._worker
        key = (in_stage(worker.settings.compressor, round, sparsity), worker.whole_spans)
        if key not in self._bytes:
            self._bytes[key] = expected_bytes(*key)
        return self._bytes[key]

    def _follow(self, stages: Stages) -> None:
        """Adopts a schedule with new stages, and logs those stages."""
        worker = self._worker
        settings = worker.settings
        known = self._stages
        assert known is not None
        if settings.auto_stages:
            worker.follow(stages)
        else:
            self._lateness = stages
            plain = isinstance(settings.H, int) and settings.in_step and settings.fragments == 1
            if plain and worker.members.fixed and self._saw_first_round and worker.summary:
                worker.summary.stages = stages
        self._log_new(stages, known)

    # The log.

    def _log_new(self, stages: Stages, known: Stages) -> None:
        worker = self._worker
        budget = self._budget(self._measured, self._agreed, stages.chosen[-1].first)
        if budget is None or not worker.members.is_first:
            return
        step = self._agreed.step / 1e6
        for stage in sorted(set(stages.chosen) - set(known.chosen)):
            if stage.sparsity == FLUSH_SMALL:
                continue  # This stage concerns only the last round, not the link.
            cost = budget.cost(stage.first // worker.settings.fragments, stage.sparsity)
            overlap = "training waits for it"
            if stage.late:
                overlap = f"runs beside the next {stage.late}"
            limit = f"; updates keep at most 1 entry in {stage.sparsity}" if stage.sparsity else ""
            detail(
                "from round %d on, a round begins every %d steps, and %s%s. Measured: a step takes "
                "%.2g s, and a round %.2g s of compression and up to %.2g s on the link",
                stage.first, stage.H, overlap, limit, step, cost.coding * step, cost.slow * step,
            )  # fmt: skip

    def _revise_forecast(self, round: int) -> None:
        worker = self._worker
        members = worker.members
        times = self._agreed
        is_known = self._measured.waits.probed is not None or round >= FORECAST_ROUND
        is_complete = worker.present >= members.size - self._left_out
        if not (members.is_first and is_known and is_complete) or times.minus_alone == UNKNOWN:
            return
        budget = self._budget(self._measured, times, round)
        stages = worker.settings.auto_stages
        if budget is None or stages is None:
            return
        if self._forecaster is None:
            shares_machine = len(set(members.machines)) < len(members.machines)
            rival = "one worker alone" if shares_machine else "the fastest machine alone"
            self._forecaster = Forecaster(self._route, rival, self.baseline)
        run = self._run(times, times.position)
        now = Situation(stages, round, budget, run, times.step / 1e6, -times.minus_alone / 1e6)
        self._forecaster.revise(now, self._now() - self._created)


def route_of(worker: Worker, kind: RouteKind, left_out: int = 0) -> Route:
    """Returns how the updates of a worker's rounds travel in a group of this kind.

    `left_out` is the number of the group's possible workers that do not take part.
    """
    settings = worker.settings
    N = max(2, worker.members.size - left_out)
    exchange = settings.exchange
    if isinstance(exchange, Auto):
        exchange, _ = exchange.choose(settings.compressor, N)
    return Route(kind, N, is_sharded=kind == "peers" and isinstance(exchange, Sharded))


def _if_changed(stage: Stage, now: Stage, first: int) -> Stage | None:
    """Returns a stage that begins with round `first`; None if it changes nothing."""
    return None if stage[1:] == now[1:] else stage._replace(first=first)


def _usual(waits: list[float]) -> float:
    """Returns the mean of the last waits without the longest, which may be due to an evaluation."""
    return fmean(sorted(waits[-JITTER_ROUNDS:])[:-1]) if len(waits) >= JITTER_ROUNDS else 0.0


def _microseconds(seconds: float) -> int:
    return max(1, int(1e6 * seconds))


def round_seconds(parameters: int, device: torch.device) -> float:
    """Estimates a round's compute time in seconds, before any round has been timed."""
    threads = min(MAX_CODING_THREADS, torch.get_num_threads())
    return parameters * (CODING_ON_CPU / threads if device.type == "cpu" else CODING_ON_GPU)
