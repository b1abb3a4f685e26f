"""Runs the controller of the width and the machines on modelled steps, beside every fixed choice.

    python -m tests.sync.costs.model 0 2000     # how close the seeds come to the best fixed choice

Two machines split the steps. A seed draws the link, the job, and what goes wrong: heavy tails, a
stalling loader, outages, and a job or a link that changes. The steps are timed a step late, as a
GPU's are. Nothing here sends a message; tests/integration/simulator does that.
"""

import random
import sys
from collections import deque
from dataclasses import dataclass, replace
from statistics import fmean

from thinwire.algorithm.step_report import StepReport
from thinwire.algorithm.waits import Wait
from thinwire.coordination.plans.slowdown import seconds_to_retry
from thinwire.coordination.plans.timer import StepTimes, TimedStep
from thinwire.sync.costs.admission import Newcomer, choose_for
from thinwire.sync.costs.choice import Machines
from thinwire.sync.costs.controller import Controller, Review
from thinwire.sync.costs.estimates import HiddenTransfer, StepCosts
from thinwire.sync.costs.steps import GroupStep, quantile
from thinwire.sync.costs.timings import Timings
from thinwire.sync.gradients.widths import LADDER, gradient_bytes
from thinwire.sync.membership.review import INTERVAL_SECONDS, MAX_INTERVAL
from thinwire.sync.reducer.frames import Report, StepSample

WIDTHS = LADDER
ENTRIES = 1 << 20
WAITS = dict.fromkeys(WIDTHS, 0)
ALONE = 0
STATE_BITS = 96


@dataclass(frozen=True)
class Job:
    """All times are in seconds.

    Args:
        whole: a whole step on one machine.
        fixed: the share of that which half a batch needs, too.
        per_bit: the transfer of a gradient, for each bit of its width.
        factoring: the time that a low-rank width adds.
        hidden: the share of a part's time for which the transfer may overlap it.
        tail: the standard deviation of the logarithm of a batch's time.
        stall, outage: a pause of the second machine's loader, and of the link.
    """

    whole: float = 1.0
    fixed: float = 0.0
    per_bit: float = 0.0
    factoring: float = 0.0
    hidden: float = 0.0
    tail: float = 0.0
    stall: float = 0.0
    outage: float = 0.0


@dataclass(frozen=True)
class Scenario:
    """A run of `steps` steps, which are those of `later` from the middle on."""

    job: Job
    later: Job | None = None
    steps: int = 2000
    seed: int = 0

    def job_at(self, step: int) -> Job:
        return self.later if self.later and 2 * step >= self.steps else self.job


def from_seed(seed: int) -> Scenario:
    draw = random.Random(seed)
    whole = draw.choice((0.3, 1, 4))
    job = Job(
        whole=whole,
        fixed=draw.choice((0, 0.1, 0.3, 0.9)),
        per_bit=whole * 10 ** draw.uniform(-3, 0),
        factoring=whole * draw.choice((0.005, 0.05, 0.2)),
        hidden=draw.choice((0, 0.5)),
        tail=draw.choice((0.02, 0.02, 0.2, 0.6)),
        stall=draw.choice((0, 0, 0, 6 * whole)),
        outage=draw.choice((0, 0, 0, 12)),
    )
    slower_link = replace(job, per_bit=job.per_bit * draw.choice((0.1, 10)))
    later = draw.choice((None, None, slower_link, replace(job, whole=3 * whole)))
    return Scenario(job, later, seed=seed)


class Steps:
    """The times of a scenario's steps, which are the same for every choice."""

    def __init__(self, scenario: Scenario) -> None:
        draw = random.Random(f"steps {scenario.seed}")
        self._scenario = scenario
        jobs = [scenario.job_at(step) for step in range(scenario.steps)]
        self.wholes = [job.whole * draw.lognormvariate(0, job.tail) for job in jobs]
        self._stalls = [job.stall * (draw.random() < 1 / 4) for job in jobs]
        self._outages = [job.outage * (draw.random() < job.whole / 120) for job in jobs]

    def transfer(self, step: int, bits: float) -> float:
        return self._scenario.job_at(step).per_bit * bits

    def of(self, step: int, bits: float, is_split: bool = True) -> GroupStep:
        job = self._scenario.job_at(step)
        whole = self.wholes[step]
        part = whole * (1 + job.fixed) / 2
        scripts = [part, part] if is_split else [whole, job.fixed * whole]
        scripts[1] += self._stalls[step]
        cost = max(0.0, self.transfer(step, bits) - job.hidden * part) + self._outages[step]
        seconds = max(scripts) + cost + job.factoring * (bits < 2)
        samples = (StepSample(step, 0, script, seconds - script, 0.5) for script in scripts)
        return GroupStep.of(dict(enumerate(samples)))


def fixed_seconds(scenario: Scenario) -> dict[float, float]:
    """Returns the duration of the run at each fixed width, and on one machine."""
    steps = Steps(scenario)
    every = range(scenario.steps)
    seconds = {bits: sum(steps.of(step, bits).seconds for step in every) for bits in WIDTHS}
    return seconds | {ALONE: sum(steps.wholes)}


class Run:
    """Follows the controller as a `Reviewer` does, and a dropped machine's retries.

    Attributes:
        seconds: the duration of the run.
        widths: the width of each step; `ALONE` if one machine has computed it.
    """

    def __init__(self, scenario: Scenario) -> None:
        self.seconds = 0.0
        self.widths: list[float] = []
        self._steps = Steps(scenario)
        self._times = StepTimes()
        self._tries = 0
        self._retry_at = 0.0
        self._scenario = scenario
        self._was_too_slow = False
        self._is_trial = False
        self._plan = 0
        self._queued: deque[tuple[tuple[float, int], GroupStep]] = deque()
        self._unreviewed: list[GroupStep] = []
        for whole in self._steps.wholes[:3]:
            self._times.add(TimedStep(1.0, seconds=whole))
        self._controller = Controller(Timings(self._costs(0).best_bits()))
        for step in range(scenario.steps):
            if self._retry_at and self.seconds >= self._retry_at:
                self._ask(step)
            if self._retry_at:
                self._step_alone(step)
            else:
                self._step_together(step)

    def _step_alone(self, step: int) -> None:
        self.seconds += self._steps.wholes[step]
        self.widths.append(ALONE)
        self._times.add(TimedStep(1.0, self._plan, seconds=self._steps.wholes[step]))

    def _costs(self, step: int) -> StepCosts:
        """Returns what a run measures of its link. Its estimate of factoring is far too low."""
        job = self._scenario.job_at(step)
        part, fraction = self._times.quick()
        part *= 0.5 / fraction
        per_byte = 4 * job.per_bit / gradient_bytes(ENTRIES, 4)
        overlap = HiddenTransfer(job.hidden * part, 1.0)
        return StepCosts(part, Wait(0.0, per_byte), ENTRIES, overlap=overlap, min_bits=0.0)

    def _ask(self, step: int) -> None:
        costs = self._costs(step)
        steps_left = self._scenario.steps - step
        newcomer = Newcomer(costs, 2 * costs.step, steps_left, was_too_slow=self._was_too_slow)
        choice = choose_for(newcomer, WAITS, can_rehearse=False)
        if choice.machines is not Machines.ALL:
            self._stand_by(0.0)
            return
        self.seconds += self._steps.transfer(step, STATE_BITS)
        self._retry_at = 0.0
        self._plan += 1
        self._controller = Controller(Timings(choice.bits))

    def _stand_by(self, cost: float) -> None:
        self._tries += 1
        self._retry_at = self.seconds + seconds_to_retry(self._tries, cost)

    def _step_together(self, step: int) -> None:
        bits = self._controller.bits
        taken = self._steps.of(step, bits, is_split=not self._is_trial)
        self.seconds += taken.seconds
        self.widths.append(ALONE if self._is_trial else bits)
        fraction = 1.0 if self._is_trial else 0.5
        self._times.add(TimedStep(fraction, self._plan, seconds=taken.samples[0].script))
        self._queued.append(((bits, self._plan), taken))
        if len(self._queued) > 1:
            choice, timed = self._queued.popleft()
            if choice == (bits, self._plan):
                self._unreviewed.append(timed)
        period = self._controller.timings.period
        is_steady = period and not self._is_trial
        interval = min(MAX_INTERVAL, int(INTERVAL_SECONDS / period)) if is_steady else 1
        if len(self._unreviewed) >= max(1, interval):
            self._review(step, self._unreviewed)
            self._unreviewed = []

    def _review(self, step: int, timed: list[GroupStep]) -> None:
        if self._is_trial:
            self._continue_trial(step, timed)
            return
        review = Review(self._reports(step), self._costs(step), WAITS)
        self._controller = self._controller.after(timed, review)
        if self._controller.wants_trial:
            self._is_trial = True
            self._plan += 1

    def _continue_trial(self, step: int, timed: list[GroupStep]) -> None:
        controller = self._controller = self._controller.after_trial_steps(timed)
        if not controller.trial_period:
            return
        self._is_trial = False
        if not controller.has_won:
            self._controller = controller.after_lost_trial()
            self._plan += 1
        elif controller.is_link_too_slow and not self._was_too_slow:
            self._was_too_slow = True
            self._stand_by(0.0)
        else:
            self._stand_by(self._steps.transfer(step, STATE_BITS) + controller.cost_of_trying)

    def _reports(self, step: int) -> dict[int, Report]:
        seconds, fraction = self._times.quick()
        report = Report(
            StepReport(self._plan, seconds, fraction, *self._times.whole()),
            is_whole_current=self._times.is_whole_current,
            steps_left=self._scenario.steps - step,
        )
        return dict.fromkeys((0, 1), report)


def share_of_best(scenario: Scenario) -> float:
    """Returns the run's speed over that of the best fixed choice."""
    return min(fixed_seconds(scenario).values()) / Run(scenario).seconds


if __name__ == "__main__":
    shares = {seed: share_of_best(from_seed(seed)) for seed in range(*map(int, sys.argv[1:]))}
    values = [*shares.values()]
    print(f"mean {fmean(values):.3f}; at least 0.95: {fmean(v >= 0.95 for v in values):.1%}")
    print("quantiles:", {q: round(quantile(values, q), 3) for q in (0, 0.01, 0.1, 0.5)})
    for seed in sorted(shares, key=shares.__getitem__)[:8]:
        print(f"{seed}: {shares[seed]:.3f} {from_seed(seed)}")
