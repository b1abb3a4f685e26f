"""How many local steps a round has: a number, a schedule, random gaps, a time, or "auto"."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple

from thinwire.base.arguments import in_range, whole
from thinwire.base.rng import Key
from thinwire.base.value import Value
from thinwire.errors import ConfigError

GAP_PART = 1 << 32
"""A part of the key that only the draw of a round's gap uses, and no compressor."""


@dataclass(frozen=True, repr=False)
class RandomGaps(Value):
    """Each worker's own gaps, uniform on {1, ..., most}, drawn from its key of that round.

    So every rank can compute from the seed when each worker sends, without a message.

    Args:
        most: the paper's H, the longest gap.

    Example:
        >>> [RandomGaps(8).gap(Key(seed=0, round=n, rank=2)) for n in range(6)]
        [6, 6, 1, 3, 1, 5]

    Source: Qsparse-local-SGD (arXiv 1906.02367), the experiments of Algorithm 2.
    """

    most: int = 8

    def __post_init__(self) -> None:
        whole(self, "most", self.most, 1, 1 << 20)

    def gap(self, key: Key) -> int:
        """Returns the local steps of the round that the worker of this key is in."""
        # All ranks that hold one replica together end their rounds together.
        key = replace(key, part=GAP_PART, shard=0)
        return 1 + (key.words[0] * self.most >> 32)


@dataclass(frozen=True, repr=False)
class Timed(Value):
    """Rounds by the clock: each worker takes as many local steps as fit into the time.

    A worker's time starts when it has the last round's result, and the next round begins after the
    step that ends nearest to `seconds`. Each worker reads its own clock alone. So slow and fast
    machines train together, and nobody waits longer than half a step of the slowest.

    Args:
        seconds: from the end of a round to the start of the next.
        at_most: local steps after which the round begins in any case.
        as_if: None lets each step count the same, which is best if all workers draw from the same
            data. A number lets each worker count the same, as if it had taken so many steps: for
            workers with data of their own. Its update is multiplied by `as_if` / its steps.

    Example:
        >>> Timed(seconds=60).weight(40), Timed(seconds=60, as_if=32).weight(64)
        (1.0, 0.5)
    """

    seconds: float
    at_most: int = 512
    as_if: int | None = None

    def __post_init__(self) -> None:
        in_range(self, "seconds", self.seconds, 1e-3, 1e6)
        whole(self, "at_most", self.at_most, 1, 1 << 20)
        if self.as_if is not None:
            whole(self, "as_if", self.as_if, 1, 1 << 20)

    def weight(self, steps: int) -> float:
        """Returns the factor on a worker's update after so many local steps."""
        return 1.0 if self.as_if is None or steps == 0 else self.as_if / steps

    def is_over(self, passed: float, steps: int, turns: int = 1) -> bool:
        """Returns whether a round begins now, and not after one more step.

        Args:
            passed: seconds since this worker had the last round's result.
            steps: local steps since then, at least 1.
            turns: into how many rounds the time is divided, where fragments take turns.

        Example:
            >>> [Timed(seconds=60).is_over(10.0 * steps, steps) for steps in (5, 6)]
            [False, True]
        """
        return passed + passed / steps / 2 >= self.seconds / turns


class Stage(NamedTuple):
    """H, overlap and density, from a given round until the next stage.

    Args:
        first: the round with which it begins.
        H: local steps per round.
        late: local steps that a worker takes while a round is exchanged.
        sparsity: from 3 on, an update keeps at most one entry in so many. With 0 it has the density
            that its compressor gives the round. `SHORT_WARM_UP` is 1, and `FLUSH_SMALL` 2.
    """

    first: int
    H: int
    late: int
    sparsity: int = 0


FIRST_STAGE = Stage(0, 8, 0)
"""How `H="auto"` begins on a link that carries dense updates."""
SHORT_WARM_UP = 1
"""The `sparsity` with which round r is as sparse as the compressor's round r (r + 2). No run
chooses it, but stored runs and logged schedules have it."""
FLUSH_SMALL = 2
"""The `sparsity` of a last round without a limit: as with 0, but small tensors are sent whole."""


@dataclass(frozen=True, repr=False)
class Stages:
    """The schedule that `H="auto"` has chosen so far, or one that a program gives to replay it.

    Args:
        chosen: the stages, from round 0 upwards.
        auto: whether the run adds further ones.
    """

    chosen: tuple[Stage, ...] = (FIRST_STAGE,)
    auto: bool = True

    def __repr__(self) -> str:
        return repr("auto") if self.auto else self.text

    @property
    def text(self) -> str:
        """The stages as a program gives them."""
        return repr(tuple(map(tuple, self.chosen)))

    def at(self, round: int) -> Stage:
        """Returns the stage of a round."""
        return self.chosen[bisect_right(self.chosen, round, key=lambda stage: stage.first) - 1]

    def since(self, round: int) -> list[list[int]]:
        """Returns as plain data the stage of a round, and all later ones."""
        first = self.at(round).first
        return [list(stage) for stage in self.chosen if stage.first >= first]

    def then(self, later: Sequence[Sequence[int]]) -> Stages:
        """Returns this schedule with other stages from the first of these on."""
        earlier = (stage for stage in self.chosen if stage.first < later[0][0])
        return replace(self, chosen=(*earlier, *(Stage(*stage) for stage in later)))


HSchedule = (
    int
    | Literal["auto"]
    | tuple[tuple[int, ...], ...]
    | Callable[[int], int]
    | RandomGaps
    | Timed
    | Stages
)
PROBES = (0, *(2**i for i in range(21)))
"""Rounds at which two functions are compared between ranks."""


def staged(H: Any) -> Any:
    """Returns "auto" and a schedule of (first round, H, late, sparsity) as `Stages`; else H.

    Example:
        >>> staged(((0, 8, 0, 0), (3, 32, 32, 10))).at(5)
        Stage(first=3, H=32, late=32, sparsity=10)
    """
    if isinstance(H, str) and H == "auto":
        return Stages()
    rows = H if isinstance(H, tuple) else ()
    if rows and all(isinstance(row, tuple) and len(row) == len(Stage._fields) for row in rows):
        return Stages(tuple(Stage(*row) for row in rows), auto=False)
    return H


def sparsity_at(H: HSchedule, round: int) -> int:
    """Returns the `Stage.sparsity` of a round; 0 if H has no stages."""
    return H.at(round).sparsity if isinstance(H, Stages) else 0


def H_at(H: HSchedule, round: int, key: Key | None = None) -> int:
    """Returns the local steps of that round.

    Args:
        H: a number; ((first round, H), ...); `Stages`; a function of the round number;
            `RandomGaps`; or `Timed`, of which this is the most.
        round: from 0.
        key: of that worker in that round; random gaps alone need it.

    Raises:
        ConfigError: a function returned something else than a whole number of at least 1.

    Example:
        >>> [H_at(((0, 1), (100, 8)), round) for round in (0, 99, 100)]
        [1, 1, 8]
    """
    if isinstance(H, int):
        return H
    if isinstance(H, RandomGaps):
        return H.most if key is None else H.gap(key)
    if isinstance(H, Timed):
        return H.at_most
    if isinstance(H, (str, Stages)):
        return (H if isinstance(H, Stages) else Stages()).at(round).H
    if isinstance(H, tuple):
        return [row[1] for row in H if row[0] <= round][-1]
    try:
        steps = H(round)
    except Exception as error:
        raise ConfigError(f"H({round}) failed: {type(error).__name__}: {error}") from error
    if type(steps) is not int or steps < 1:
        raise ConfigError(f"H({round}) returned {steps!r}; it must be a whole number >= 1")
    return steps


def check_schedule(H: Any) -> None:
    """Raises a ConfigError unless H is a valid number, schedule or function."""
    if isinstance(H, (RandomGaps, Timed)):
        return
    if callable(H):
        H_at(H, 0)
        return
    pairs = ((0, H),) if not isinstance(H, tuple) else H
    if isinstance(H, Stages):
        for stage in H.chosen:
            whole("a stage of H", "late", stage.late, 0, 1 << 20)
            whole("a stage of H", "sparsity", stage.sparsity, 0, 1 << 20)
        pairs = tuple(stage[:2] for stage in H.chosen)
    try:
        firsts = [first for first, _ in pairs]
        sound = firsts[0] == 0 and sorted(set(firsts)) == firsts
        sound = sound and all(type(n) is int and n >= 1 for _, n in pairs)
    except (TypeError, ValueError, IndexError):
        sound = False
    if not sound:
        raise ConfigError(
            f"H={H!r}: give a whole number of at least 1, a schedule from round 0 upwards such as "
            "((0, 1), (100, 8)), a function of the round number, or Timed(seconds=60); or "
            "'auto', when LocalSGD is made"
        )


def schedule_json(H: HSchedule) -> Any:
    """Returns H as plain data that two ranks can compare; a function by its values at `PROBES`."""
    if isinstance(H, (int, str)):
        return H
    if isinstance(H, (RandomGaps, Timed)):
        return H.to_json()
    if isinstance(H, Stages):
        return "auto" if H.auto else H.since(0)
    return [list(pair) for pair in H] if isinstance(H, tuple) else [H_at(H, r) for r in PROBES]
