"""Tells a resumed script which of the run's optimizers it has reached.

    machines/optimizers/1    the `OptimizerStart` of the script's optimizer 1

Optimizers are numbered in the order of their first steps. A script that resumes in a later phase
skips the earlier optimizers, so it cannot count them. Its checkpoint names the number only if it
holds that optimizer's state, which one from the end of a phase does not.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from torch.optim import Optimizer

from thinwire.coordination.store.calls import Create, Get, Names, StoreCoroutine
from thinwire.coordination.store.layout import numbers
from thinwire.local_steps.worker.held import training_in
from thinwire.script.join_mode.process.first_result import are_equal, rounded_sample
from thinwire.sync.state.states import Steps, steps_in

OPTIMIZERS = "machines/optimizers"


class OptimizerStart(NamedTuple):
    """An optimizer before its first step, on the first machine that has taken that step.

    Args:
        kind: a checksum of the optimizer's class, and of the shapes that it trains.
        weights: a sample of the weights that it trains.
        earlier_steps: the step counts that the script's earlier optimizers had reached.
    """

    kind: int
    weights: Sequence[float]
    earlier_steps: Steps

    @staticmethod
    def of(optimizer: Optimizer, earlier_steps: Steps) -> OptimizerStart:
        """Describes an optimizer that is about to step."""
        trained = training_in(optimizer)
        kind = repr((type(optimizer).__name__, [tuple(p.shape) for p in trained]))
        return OptimizerStart(zlib.crc32(kind.encode()), rounded_sample(trained), earlier_steps)


def store_start(number: int, start: OptimizerStart) -> StoreCoroutine[None]:
    """Stores an optimizer's start, unless a machine has done so."""
    yield Create(f"{OPTIMIZERS}/{number}", json.dumps(start).encode())


def read_starts() -> StoreCoroutine[dict[int, OptimizerStart]]:
    """Returns the intact starts of the run's optimizers, by their numbers in ascending order."""
    stored = numbers((yield Names(OPTIMIZERS)))
    objects = yield Get(tuple(f"{OPTIMIZERS}/{number}" for number in stored))
    starts = {}
    for number, data in zip(stored, objects, strict=True):
        with suppress(ValueError, TypeError, AttributeError):
            kind, weights, steps = json.loads(data or b"")
            starts[number] = OptimizerStart(int(kind), [*map(float, weights)], steps_in(steps))
    return starts


def number_among(starts: Mapping[int, OptimizerStart], own: OptimizerStart, is_back: bool) -> int:
    """Returns the number of a process's first optimizer, if no checkpoint names it.

    Args:
        starts: the starts of the run's optimizers.
        own: the optimizer's own start.
        is_back: whether the machine has trained in this run before, and no other does now. Only
            then is an unknown kind of optimizer the run's next, and not a sign of another script.
    """
    same_kind = [number for number, start in starts.items() if start.kind == own.kind]
    same_weights = [n for n in same_kind if are_equal(starts[n].weights, own.weights)]
    matches = same_weights or same_kind
    unmatched_number = max(starts, default=-1) + 1 if is_back else 0
    return matches[0] if matches else unmatched_number
