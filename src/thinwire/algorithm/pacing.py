"""The choices of `H="auto"` and `late="auto"`, given how long rounds and local steps take.

A *stage* fixes three settings from some round on: H, the number of steps that overlap with a round
(`late`), and a *sparsity* n, which limits an update's density to 1/n (0 for no limit).

A round's time consists of compression, on the worker's own processor, and the wait for the link and
for slower workers. There are three ways to spend less time on rounds, and each raises the loss:

- Overlap hides the wait, but not the compression, which competes with the steps.
- A larger H spreads both over more steps. A step of overlap costs about as much loss as a step of
  H (bench/results/suite.md), so a stage's *delay* is H + late.
- A sparser update shortens only the part of the wait that is due to bandwidth.

`next_stage` gives each H the densest update that the link carries within H steps, and finds the
fastest of these stages. If several are nearly as fast, it takes the one with the least delay. H and
sparsity have limits, beyond which the higher loss outweighs the time saved. At these limits,
workers wait for the link. bench/results/budgets.md measures the result.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from statistics import fmean, median
from typing import NamedTuple

from thinwire.algorithm.waits import Wait
from thinwire.base.schedules import FIRST_STAGE, FLUSH_SMALL, Stage

LADDER = (4, 6, 8, 12, 16, 24, 32, 48, 64, 96, 128, 192, 256)
"""The candidate values of H. Below 4 the loss hardly improves."""
SPARSITIES = (3, 4, 5, 6, 8, 10, 12, 16, 20, 24, 32, 48, 64, 100)
"""The candidate values of `Stage.sparsity`. There is no 2, since half of the elements with their
positions take as many bytes as all elements."""
USUAL_H = FIRST_STAGE.H
"""Any run may use this H. A larger H needs one of the reasons below."""
ROUNDS = 100
"""H may grow to the steps taken so far, divided by this."""
USUAL_DELAY = 2 * USUAL_H
"""The delay of a stage with `USUAL_H` steps and full overlap."""
ROUNDS_IF_COSTLY = 4
"""If compression is costly, H may grow to the steps taken so far divided by this, up to
`USUAL_DELAY`. The first rounds stay short, since the model moves fastest in them."""
ROUNDS_ON_SLOW_LINK = 10
"""If the link cannot carry a dense update in `USUAL_H` steps, H may grow until the whole run has
only this many rounds."""
ROUNDS_IF_BILLED = 400
MAX_BILLED_H = 128
"""If traffic is billed, H is at least min(steps taken so far / ROUNDS_IF_BILLED, MAX_BILLED_H)."""
TURNOVER_IN_RUNS = 1.67
TURNOVER_IN_ROOTS = 22.5
"""An element waits in a residual for about H times the sparsity steps, which is called the
turnover. In a run of T steps, it is limited to TURNOVER_IN_RUNS T and to TURNOVER_IN_ROOTS sqrt(T).
Beyond that, training from scratch degrades sharply: in 300 steps, the benchmark suite's GPT ends
2 % above one machine's loss with a turnover of 384, and 24 % with 480. In 1,200 steps it loses
nothing with 480, and 11 % with 960."""
ASSUMED_STEPS = 320
"""A run of unknown length is assumed to have this many steps, or twice the steps taken so far."""
TRUSTED_STEPS = 640
TRUSTED_GROWTH = 8
"""A script may plan a thousand epochs, and stop early. So when H is chosen, a run's length counts
as at most max(TRUSTED_STEPS, TRUSTED_GROWTH times the steps taken so far)."""
FILL = 0.9
BLOCKING_FILL = 0.1
"""The fraction of H steps that a round should take, if it is overlapped or blocking."""
LAST_ROUND = 1 / 6
"""The last round may take this fraction of the run's steps, since whatever it omits is lost."""
MAX_LAST_H = 1.75
"""The last round has up to this many times H steps, so that it begins with the run's last step."""
TIME_TOLERANCE = 1.05
"""Stages within this factor of the fastest count as equally fast."""
TIGHT_TIME_TOLERANCE = 1.015
"""Replaces `TIME_TOLERANCE` if compression is costly, and for machines of unequal speed, where
the slower machines may add only a few percent."""
MIN_STAY = 8
MAX_STAY = 500
"""A stage that is fast enough is kept for a quarter of the rounds so far, within these limits."""
MARGIN = 1.1
"""An overlapped round is given this multiple of the time that a slow round has taken."""


class Cost(NamedTuple):
    """How long a round takes, in local steps.

    Args:
        coding: the time of computation: orthogonalizing, compressing, decoding and applying.
        wire: the wait for the link in each recent round.
        rounds: the number of rounds in H steps, which is one per fragment.
        take_turns: see `Budget`.
    """

    coding: float
    wire: Sequence[float]
    rounds: int = 1
    take_turns: bool = False

    @property
    def slow(self) -> float:
        """The wait of a slow round: one in eight takes longer."""
        return sorted(self.wire)[-1 - len(self.wire) // 8]

    @property
    def link_is_fast(self) -> bool:
        """Whether the waits are short enough to be explained by workers that compress slowly."""
        return self.slow <= self.coding / 2 and not self.take_turns

    def waits(self, late: int) -> float:
        """Returns a worker's mean wait for the link per round, with `late` steps of overlap."""
        # Half of the compression comes before the wait.
        hidden = max(0.0, late - self.coding / 2)
        return fmean(max(0.0, wire - hidden) for wire in self.wire)


class Budget(NamedTuple):
    """The cost model of a round on some link, in local steps, for any update size.

    Args:
        coding: as in `Cost`.
        waits: the latency and the time per byte of each recent round.
        size: returns an update's size in bytes, given its round and its `Stage.sparsity`.
        knows_latency: False while the waits count as bandwidth, but might be all latency.
        take_turns: whether the slowest worker changes between rounds, so that all workers wait.
    """

    coding: float
    waits: Sequence[Wait]
    size: Callable[[int, int], int]
    knows_latency: bool = True
    take_turns: bool = False

    @property
    def usual(self) -> Wait:
        """The wait of a typical round."""
        latency = median(wait.latency for wait in self.waits)
        return Wait(latency, median(wait.per_byte for wait in self.waits))

    @property
    def is_tight(self) -> bool:
        """Whether bandwidth is what keeps a dense round from ending within `USUAL_H` steps."""
        usual = self.usual
        transfer = usual.per_byte * self.size(0, 0)
        return self.knows_latency and transfer > max(FILL * USUAL_H, usual.latency)

    @property
    def is_costly(self) -> bool:
        """Whether compression, and not bandwidth, makes rounds of `USUAL_H` steps slow."""
        return 1 + self.coding / USUAL_H > TIME_TOLERANCE and not self.is_tight

    def cost(self, round: int, sparsity: int) -> Cost:
        """Returns how long a round takes."""
        size = self.size(round, sparsity)
        return Cost(self.coding, [wait.of(size) for wait in self.waits], take_turns=self.take_turns)

    def sparsity_for(self, round: int, steps: float, sparsest: float) -> int:
        """Returns the least sparsity with which a round fits into `steps`, or comes closest."""
        usual = self.usual
        fixed = self.coding + usual.latency
        # Once the bytes are a third of a round's time, fewer of them save little.
        allowed = max(steps - fixed, fixed / 2)
        chosen = 0
        for sparsity in SPARSITIES:
            size = self.size(round, chosen)
            if usual.per_byte * size <= allowed or sparsity > sparsest:
                break
            if self.size(round, sparsity) < 0.95 * size:
                chosen = sparsity
        return chosen


class Run(NamedTuple):
    """The facts about a run that the choice of a stage depends on, besides the `Budget`.

    Args:
        position: the number of the run's steps before this round's steps.
        total: the step at which the run ends; 0 if unknown.
        overlaps: False if the program would wait for an overlapped round at once.
        is_billed: whether traffic costs money.
        multiple: H must be a multiple of this, so that a round ends with a step of every machine.
    """

    position: int
    total: int = 0
    overlaps: bool = True
    is_billed: bool = False
    multiple: int = 1

    @property
    def has_end(self) -> bool:
        """Whether the run's last step is known, and has not been passed."""
        return self.total >= self.position

    @property
    def length(self) -> int:
        """The run's total number of steps, known or assumed."""
        return self.total if self.has_end else max(ASSUMED_STEPS, 2 * self.position)

    def whole(self, H: int) -> int:
        """Returns the nearest H with which a round ends with a step of every machine."""
        return self.multiple * max(1, round(H / self.multiple))

    def sparsest(self, H: int) -> float:
        """Returns the largest sparsity that this run allows for rounds of H steps."""
        turnover = min(TURNOVER_IN_RUNS * self.length, TURNOVER_IN_ROOTS * math.sqrt(self.length))
        return turnover / H


def delay(stage: Stage) -> int:
    """Returns a stage's cost in loss, as the H that would cost the same without overlap."""
    return stage.H + stage.late


def slowdown(stage: Stage, cost: Cost) -> float:
    """Returns the time of a stage's steps and rounds, divided by the time of the steps alone.

    Example:
        >>> slowdown(Stage(0, H=8, late=2), Cost(coding=0.0, wire=[1.0, 10.0]))
        1.5
    """
    return 1 + cost.rounds * (cost.coding + cost.waits(stage.late)) / stage.H


def ladder(run: Run, is_tight: bool = False) -> list[int]:
    """Returns the values of H that a run may choose; for `is_tight`, see `Budget.is_tight`.

    Example:
        >>> ladder(Run(8, total=300)), ladder(Run(8, total=300), is_tight=True)
        ([4, 6, 8], [4, 6, 8, 12, 16, 24])
        >>> ladder(Run(10_000, is_billed=True))
        [24, 32, 48, 64, 96]
    """
    longest = max(USUAL_H, run.position // ROUNDS)
    if is_tight:
        trusted = max(TRUSTED_STEPS, TRUSTED_GROWTH * run.position)
        longest = max(longest, min(run.length, trusted) // ROUNDS_ON_SLOW_LINK)
    shortest = LADDER[0]
    if run.is_billed:
        wanted = min(MAX_BILLED_H, max(USUAL_H, run.position // ROUNDS_IF_BILLED))
        shortest = max(H for H in LADDER if wanted >= H)
    return [H for H in LADDER if shortest <= H <= longest]


def _max_overlap_by_H(run: Run, budget: Budget) -> dict[int, int]:
    """Returns the candidate values of H, each with the maximum number of overlapped steps."""
    lengths = {H: H for H in map(run.whole, ladder(run, budget.is_tight))}
    if not budget.is_costly:
        return lengths
    # Overlap hides no compression, so the run may spend the same delay on a larger H instead.
    longest = min(USUAL_DELAY, run.position // ROUNDS_IF_COSTLY)
    longer = [H for H in map(run.whole, LADDER) if max(lengths) < H <= longest]
    # If the slowest worker changes between rounds, longer rounds leave the workers further apart.
    return lengths | {H: USUAL_H if budget.take_turns else USUAL_DELAY - H for H in longer}


def first_stages(budget: Budget, run: Run) -> list[Stage]:
    """Returns the stages of rounds 0 and 1, when the steps of round 0 have been taken.

    Example:
        >>> def size(round, sparsity):
        ...     return 2000 // min(sparsity or 1, 20)
        >>> for per_byte in (0.0, 0.2):
        ...     budget = Budget(0.0, [Wait(0.0, per_byte)], size)
        ...     print([tuple(stage) for stage in first_stages(budget, Run(8, total=1000))])
        [(0, 8, 0, 0)]
        [(0, 8, 22, 20), (1, 24, 22, 20)]
    """
    if run.total == run.position:
        return [FIRST_STAGE._replace(sparsity=_last_sparsity(0, FIRST_STAGE, budget, run))]
    usual = _usual_stage(FIRST_STAGE, 1, budget, run)
    second = _as_last_round(usual, 1, budget, run)
    if second == FIRST_STAGE:
        return [FIRST_STAGE]
    # Round 0 is in flight during the steps of round 1.
    return [usual._replace(first=0, H=FIRST_STAGE.H), second._replace(first=1)]


def next_stage(now: Stage, first: int, budget: Budget, run: Run) -> Stage:
    """Returns the stage from round `first` on, which equals `now` if that is still good enough."""
    return _as_last_round(_usual_stage(now, first, budget, run), first, budget, run)


def _usual_stage(now: Stage, first: int, budget: Budget, run: Run) -> Stage:
    fill = FILL if run.overlaps else BLOCKING_FILL
    limits = [
        Stage(first, H, late, budget.sparsity_for(first, fill * H, run.sparsest(H)))
        for H, late in _max_overlap_by_H(run, budget).items()
    ]
    H = run.whole(now.H)
    current = now._replace(H=H, late=min(now.late, H))
    tolerance = TIGHT_TIME_TOLERANCE if budget.is_costly or run.multiple > 1 else TIME_TOLERANCE
    best, tolerated = _best(limits, lambda n: budget.cost(first, n), run.overlaps, tolerance)
    is_too_sparse = budget.size(first, current.sparsity) < 0.75 * budget.size(first, best.sparsity)
    is_too_short = limits[0].H > H
    # A sparse stage rests on estimates of bandwidth, which the first rounds improve quickly.
    is_recent = _is_recent(current, first, 0 if current.sparsity else MIN_STAY)
    is_good = is_recent or (_is_short(current, best) and not is_too_sparse)
    stays = is_good and _is_fast(
        current, budget.cost(first, current.sparsity), tolerated, run.overlaps
    )
    return current if stays and not is_too_short else best


def _as_last_round(stage: Stage, first: int, budget: Budget, run: Run) -> Stage:
    """Returns the stage adapted to the run's last round, or unchanged for any other round."""
    steps_left = run.total - run.position
    is_slow = stage.late > 0 or stage.H > USUAL_H
    if is_slow and 0 < steps_left < MAX_LAST_H * stage.H:
        # Otherwise the run would wait for a round in flight, and then for another round with only
        # the last few steps.
        stage = Stage(first, steps_left, 0, _last_sparsity(first, stage, budget, run))
    may_flush = 0 < steps_left <= stage.H and not stage.sparsity
    if may_flush and budget.size(first, FLUSH_SMALL) > budget.size(first, 0):
        # The saved model lacks the residuals, which may hold most of a bias or of a small head.
        return stage._replace(first=first, sparsity=FLUSH_SMALL)
    return stage


def _last_sparsity(round: int, stage: Stage, budget: Budget, run: Run) -> int:
    steps = max(FILL * stage.H, LAST_ROUND * run.length)
    return budget.sparsity_for(round, steps, run.sparsest(stage.H))


def next_lateness(now: Stage, first: int, cost: Cost, overlaps: bool = True) -> Stage:
    """Returns the stage that `late="auto"` chooses from round `first` on; H stays unchanged.

    Example:
        >>> [next_lateness(Stage(0, 8, 0), 100, Cost(0.0, [n])).late for n in (0.1, 2.0, 50.0)]
        [0, 3, 8]
    """
    best, tolerated = _best([Stage(first, now.H, now.H)], lambda _: cost, overlaps, TIME_TOLERANCE)
    is_good = _is_recent(now, first, MIN_STAY) or _is_short(now, best)
    return now if is_good and _is_fast(now, cost, tolerated, overlaps) else best


def _best(
    limits: Sequence[Stage], cost_at: Callable[[int], Cost], overlaps: bool, tolerance: float
) -> tuple[Stage, float]:
    """Returns the best of these stages, perhaps with less overlap, and a tolerable slowdown."""
    slowdowns = {}
    for limit in limits:
        cost = cost_at(limit.sparsity)
        lates = [0]
        if overlaps and not cost.link_is_fast:
            lates.append(min(limit.late, math.ceil(MARGIN * (cost.coding + cost.slow))))
        for late in lates:
            stage = limit._replace(late=late)
            slowdowns[stage] = slowdown(stage, cost)
    fastest = min(slowdowns.values())
    fast = (
        stage
        for stage, stage_slowdown in slowdowns.items()
        if stage_slowdown <= tolerance * fastest
    )
    # An overlapped round also takes memory, so a blocking one wins a tie.
    return min(fast, key=lambda stage: (delay(stage), stage.late)), tolerance**2 * fastest


def _is_recent(stage: Stage, round: int, min_rounds: int) -> bool:
    """Returns whether a stage began too recently to be replaced.

    Timings vary, and each change adds a line to the log and an entry to the schedule.
    """
    return round - stage.first < min(max(min_rounds, round // 4), MAX_STAY)


def _is_short(stage: Stage, best: Stage) -> bool:
    return delay(stage) <= 1.25 * delay(best) and bool(stage.late) <= bool(best.late)


def _is_fast(stage: Stage, cost: Cost, tolerated: float, overlaps: bool) -> bool:
    can_run = overlaps or not stage.late
    return can_run and slowdown(stage, cost) <= tolerated
