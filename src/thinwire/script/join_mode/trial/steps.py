"""Times a script's whole steps and their parts for `thinwire plan`, and then ends the script.

The script trains alone, but under plans (the machines' shares) that give it only a part of each
step. A *size* is the fraction of a step that it computes. The sizes take turns, so that a job or a
machine whose speed drifts affects all of them alike. Then the *rehearsal*, a few whole steps with
compressed gradients, shows how few bits the job tolerates. The model is thrown away, and the
script writes only to a private copy of the user's files.
"""

from __future__ import annotations

import atexit
import os
import statistics
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any, NoReturn

from torch import nn
from torch.optim import Optimizer

from thinwire.base.command import ON_CONNECT
from thinwire.base.private_apis.torch import never_compiled
from thinwire.base.system import REAL
from thinwire.coordination.machine.trial import MACHINE_COUNTS, VARIABLE, TrialResult
from thinwire.local_steps.worker.held import params_of, training_in
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.process.machine import own_ranks
from thinwire.script.join_mode.process.store import of_first_rank
from thinwire.script.join_mode.split.at_model.costs import StepCost
from thinwire.script.join_mode.synchronous.session import SyncSession
from thinwire.script.join_mode.trial.device_costs import (
    coding_seconds,
    memory_needs,
    wait_for_device,
)
from thinwire.sync.gradients.widths import SAFE_BITS
from thinwire.sync.harm.rehearsal import Rehearsal

WARM_UP_STEPS = 2
STEPS_OF_TURN = 4
"""The number of steps in a row that have the same size."""
MIN_SECONDS = 10.0
MAX_SECONDS = 40.0
ENOUGH_STEPS = 24
"""A trial ends after `MAX_SECONDS`, or after `MIN_SECONDS` if each size has this many steps."""
MIN_REHEARSED_STEPS = 14
MAX_REHEARSED_STEPS = 128
REHEARSAL_SECONDS = 10.0
"""Gradients are compressed for this long, within these numbers of steps."""
SMALL_OUTPUT_BYTES = 100_000
SMALL_LOADING = 0.05
"""Less than these bytes, and this share of a step, are not worth a trial with `--batch split`."""
USES_CONNECT = "the script calls thinwire.connect, whose steps only its own loop can split"


def refuse_connect() -> None:
    """Ends the trial when the script calls `thinwire.connect`."""
    ON_CONNECT.append(partial(end_trial, TrialResult(failure=USES_CONNECT)))


def _write(result: TrialResult) -> None:
    rank, _ = own_ranks()
    if rank == 0:
        Path(os.environ[VARIABLE]).write_text(result.text)


def end_trial(result: TrialResult) -> NoReturn:
    """Writes a trial's result, and ends this process."""
    _write(result)
    os._exit(0)  # An exception would let the script save a checkpoint, or carry on.


class Trial:
    """Follows the steps of a script's optimizers. The first one's steps are those that it times.

    Args:
        data: the objects that follow the script's data.
        describe: adds the reasons and the training's length to a result.
        session: returns the session of synchronous steps, if the script can take them.
    """

    def __init__(
        self,
        data: MachineData,
        describe: Callable[[TrialResult], TrialResult],
        session: Callable[[], SyncSession | None],
    ) -> None:
        self._session = session
        self._rehearsal: Rehearsal | None = None
        self._rehearsed_steps = 0
        self._data = data
        self._describe = describe
        self._optimizers: list[Optimizer] = []
        self._models: list[nn.Module] = []
        self._seconds: defaultdict[float, list[float]] = defaultdict(list)
        self._split_costs: list[StepCost] = []
        self._counts = cycle((1, *MACHINE_COUNTS))
        self._steps = 0
        self._start_time = 0.0
        self._last_time = 0.0
        self._eval_forwards = 0
        atexit.register(self._script_ends)

    def watch(self, optimizer: Optimizer, models: Sequence[nn.Module]) -> None:
        """Adds an optimizer that is about to take its first step."""
        self._data.whole_steps.end()
        self._optimizers.append(optimizer)
        self._models += models
        optimizer.register_step_post_hook(never_compiled(self._step_ends))

    def _step_ends(self, optimizer: Optimizer, *_: Any) -> None:
        """Runs after each optimizer step: times it or rehearses, as the first rank decides."""
        if self._rehearsal is not None:
            if optimizer is self._optimizers[0]:
                self._rehearsed_steps += 1
            if of_first_rank(self._has_rehearsed, *own_ranks()):
                end_trial(self._result())
            return
        if optimizer is self._optimizers[0]:
            wait_for_device(params_of(optimizer)[0].device)
            self._time_step()
        if self._steps >= WARM_UP_STEPS and of_first_rank(self._has_enough, *own_ranks()):
            self._begin_rehearsal()
        elif optimizer is self._optimizers[0]:
            self._choose_size()
            self._last_time = REAL.monotonic()

    def _begin_rehearsal(self) -> None:
        session = self._session()
        if session is None or session.why_alone:
            end_trial(self._result())
        # Only a machine's first rank compresses, and only its result is written.
        self._rehearsal = session.stepper.begin_forecast() if session.stepper else Rehearsal()
        self._split_among(1)
        self._start_time = REAL.monotonic()

    def _has_rehearsed(self) -> bool:
        is_over = REAL.monotonic() - self._start_time > REHEARSAL_SECONDS
        return self._rehearsed_steps >= (MIN_REHEARSED_STEPS if is_over else MAX_REHEARSED_STEPS)

    def _time_step(self) -> None:
        """Records the step's time under its size, unless it warms up or includes an evaluation."""
        fraction = self._data.splitter.step.previous.fraction
        eval_forwards = self._data.activity.counts.eval_forwards
        self._steps += 1
        if self._steps <= WARM_UP_STEPS:
            self._start_time = REAL.monotonic()
        elif eval_forwards == self._eval_forwards:
            self._seconds[fraction].append(REAL.monotonic() - self._last_time)
            if fraction < 1:
                self._split_costs.append(self._data.splitter.latest_cost)
        self._eval_forwards = eval_forwards

    def _choose_size(self) -> None:
        """Moves on to the next number of machines, after every `STEPS_OF_TURN` steps."""
        step_sampler = self._data.step_sampler
        is_due = self._steps >= WARM_UP_STEPS and (self._steps - WARM_UP_STEPS) % STEPS_OF_TURN == 0
        if not (is_due and self._data.division.splits_steps and step_sampler.plans):
            return
        capacity = max(1, step_sampler.cut.capacity)
        # At most `capacity` machines can share a step. Skip counts that would repeat that split.
        count = next(count for count in self._counts if count < 2 * capacity)
        self._split_among(min(count, capacity))

    def _split_among(self, machines: int) -> None:
        step_sampler = self._data.step_sampler
        step_sampler.start_with(range(machines), len(step_sampler.plans[-1].shares))

    def _has_enough(self) -> bool:
        seconds = REAL.monotonic() - self._start_time
        if len(self._seconds[1.0]) < STEPS_OF_TURN:
            return False
        has_all = self._steps > ENOUGH_STEPS * len({1, *self._sizes()})
        return seconds > (MIN_SECONDS if has_all else MAX_SECONDS)

    def _sizes(self) -> list[float]:
        return sorted(fraction for fraction, seconds in self._seconds.items() if len(seconds) > 1)

    def _result(self) -> TrialResult:
        params = list({id(p): p for o in self._optimizers for p in training_in(o)}.values())
        cut = self._data.step_sampler.cut
        # The first step of a size may compile, or allocate memory.
        parts = [(size, statistics.mean(self._seconds[size][1:])) for size in self._sizes()]
        needed_bytes, free_bytes = memory_needs(params)
        result = TrialResult(
            parameters=sum(p.numel() for p in params),
            steps=self._steps + self._rehearsed_steps,
            parts=parts,
            items=cut.items,
            unit=cut.unit,
            capacity=cut.capacity,
            ranks=own_ranks()[1],
            device=params[0].device.type,
            needed_bytes=needed_bytes,
            free_bytes=free_bytes,
            min_bits=self._rehearsal.bits if self._rehearsal else SAFE_BITS,
        )
        result = self._with_costs_of_whole_batches(self._describe(result))
        if result.why_alone or result.why_local:
            return result
        coding = coding_seconds(params, self._models, on_host=needed_bytes > free_bytes)
        return result._replace(coding=list(coding.items()))

    def _with_costs_of_whole_batches(self, result: TrialResult) -> TrialResult:
        costs = self._split_costs or [self._data.splitter.latest_cost]
        size = statistics.median(cost.traffic.size for cost in costs)
        is_slow = (
            statistics.median(cost.loading - SMALL_LOADING * cost.seconds for cost in costs) > 0
        )
        has_cost = is_slow or size > SMALL_OUTPUT_BYTES or any(cost.is_eager for cost in costs)
        may_gain = bool(result.why_alone) or (has_cost and self._data.choice.splits_at_model)
        return result._replace(
            output_bytes=size,
            output_waits=statistics.median(cost.traffic.waits for cost in costs),
            may_gain_in_loader=may_gain and self._data.choice.has_other_way,
        )

    def _script_ends(self) -> None:
        if 1.0 in self._sizes():
            _write(self._result())
