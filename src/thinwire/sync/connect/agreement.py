"""Keeps the loops of all machines at one batch and one learning rate, and ends them together.

A loop's control flow depends on its own variables, which have other values on a machine that joins
later. So where machines disagree, all follow the *reference*: the machine whose loop has run for
the longest. All machines derive the same decisions from an exchange's *frames*, the metadata beside
the gradients. An exchange is *void*, and changes no gradient, if machines are at different batches.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from typing import NamedTuple

from torch.optim import Optimizer

from thinwire.base.warning import log_warning, warn_once
from thinwire.errors import ConfigError
from thinwire.sync.common.entries import set_option
from thinwire.sync.reducer.frames import BatchLabel, Frames

MAX_LEFT_OUT = 16
MAX_LEFT_OUT_WINDOWS = 3
"""A machine is refused at this many void exchanges in a row: without accumulation, and with it."""
RATE_TOLERANCE = 1e-6
"""The relative difference that two processors' `cos` or `pow` may cause in a learning rate."""
USE_RUN_STEP = (
    "On a machine that has joined or resumed, enumerate() and the loop's own counters start at 0. "
    "Use run.index or run.step, or pass the variables to connect() in a thinwire.Variables"
)
Rates = list[float | None]


class Outcome(Enum):
    """The action that a machine takes with its gradient after an exchange."""

    TAKE = auto()
    """Take the step."""
    RETRY = auto()
    """Repeat the exchange, since another machine has yet to reach this batch."""
    LEAVE_OUT = auto()
    """Skip the batch, since another machine has skipped it."""
    END = auto()
    """Skip the batch and end all loops, since the run has ended."""


class Farewell(NamedTuple):
    """The message that a machine sends when its program has completed the training.

    Args:
        steps: the number of steps that the machine has taken.
        batches: the number of batches without `all_reduce` since its last exchange.
    """

    steps: int
    batches: int

    def to_bytes(self) -> bytes:
        return json.dumps(self).encode()


class LoopAgreement:
    """Compares this machine's loop with the other machines' loops. `machine` is its number."""

    def __init__(self, machine: int) -> None:
        self._machine = machine
        self._reference = machine
        self._disagreements = 0
        self._left_out_batches = 0
        self._used_rates: dict[Optimizer, Rates] = {}
        self._has_warned_of_rates = False

    def state_is_loaded(self) -> None:
        """Forgets this machine's earlier steps."""
        self._used_rates = {}
        self._disagreements = 0

    def optimizer_steps(self, optimizer: Optimizer) -> None:
        """Records the learning rates with which an optimizer takes a step."""
        self._used_rates[optimizer] = _learning_rates(optimizer)

    def rates(self, optimizers: Sequence[Optimizer]) -> Rates:
        """Returns the rates for a frame: each group's current rate, then each last used rate."""
        present: Rates = []
        used: Rates = []
        for optimizer in optimizers:
            current_rates = _learning_rates(optimizer)
            last_rates = self._used_rates.get(optimizer, ())
            present += current_rates
            used += (
                last_rates if len(last_rates) == len(current_rates) else [None] * len(current_rates)
            )
        return present + used

    def after_exchange(self, frames: Frames, optimizers: Sequence[Optimizer], step: int) -> Outcome:
        """Decides on an exchange, and gives the optimizers the reference's learning rates.

        Raises:
            ConfigError: this machine's loop has diverged from the reference's.
        """
        infos = frames.infos
        self._reference = min(infos, key=lambda machine: infos[machine].joined_at)
        if frames.is_void:
            return self._after_void_exchange(frames, step)
        self._disagreements = 0
        local_info = infos[self._machine]
        for machine, info in infos.items():
            if info.passes != local_info.passes:
                warn_once(
                    "inexact-split",
                    "a machine has left out a batch in the middle of an accumulation, so a step "
                    "has only the other machines' part of that batch",
                )
            if info.rates != local_info.rates and self._reference in (machine, self._machine):
                self._align_rates(frames, machine, optimizers, step)
        return Outcome.TAKE

    def after_farewells(self, farewells: dict[int, bytes], step: int, batches: int) -> Outcome:
        """Decides on a step that some machines have missed, since their training is over.

        Args:
            farewells: the `Farewell` messages, by machine. Handled messages are removed.
            step: the number of this machine's step.
            batches: the number of batches without `all_reduce` since the last exchange.
        """
        outcome = Outcome.TAKE
        for machine, farewell in sorted(_parse_farewells(farewells).items()):
            # That machine has skipped this batch before it ended, so this one skips it, too. Its
            # farewell is kept for the next batch.
            if farewell.steps == step and farewell.batches >= max(1, batches):
                self._log_left_out(machine, step)
                outcome = Outcome.LEAVE_OUT
                continue
            del farewells[machine]
            if machine == self._reference:
                log_warning(
                    "loop-variables",
                    "machine %d has completed the training at step %d, so this machine ends there, "
                    "although its loop would go on. %s", machine, farewell.steps, USE_RUN_STEP,
                )  # fmt: skip
                return Outcome.END
            log_warning(
                "loop-variables",
                "machine %d has ended its loop at step %d, and the training goes on without it. %s",
                machine, farewell.steps, USE_RUN_STEP,
            )  # fmt: skip
        return outcome

    def _after_void_exchange(self, frames: Frames, step: int) -> Outcome:
        """Decides how to continue after an exchange in which machines were at different batches.

        A machine may stay if it is at the reference's batch. For a limited number of exchanges, it
        may also stay if a skipped batch explains the difference.

        Returns:
            `RETRY` if this machine is at the furthest batch of all that stay; else `LEAVE_OUT`.

        Raises:
            ConfigError: this machine may not stay.
        """
        labels = {machine: header.batch for machine, header in frames.headers.items()}
        local_label = labels[self._machine]
        reference = labels[self._reference]
        self._disagreements += 1
        accumulates = frames.infos[self._reference].passes > 1
        has_patience = self._disagreements < (MAX_LEFT_OUT_WINDOWS if accumulates else MAX_LEFT_OUT)
        staying = {
            machine: label
            for machine, label in labels.items()
            if label.place == reference.place
            or (has_patience and _has_skipped(frames, machine, self._reference))
        }
        if self._machine not in staying:
            raise ConfigError(
                f"at step {step}, this machine is at {_format_label(local_label)}, and machine "
                f"{self._reference} at {_format_label(reference)}. All machines need the same "
                f"data, and must leave their loops at the same step. {USE_RUN_STEP}"
            )
        for machine in sorted(labels.keys() - staying.keys()):
            log_warning(
                "refused",
                "training continues without machine %d, since at step %d it is at %s, and not at "
                "%s. %s",
                machine, step, _format_label(labels[machine]), _format_label(reference),
                USE_RUN_STEP,
            )  # fmt: skip
        furthest = max(staying, key=lambda machine: staying[machine].place)
        if staying[furthest].place == local_label.place:
            return Outcome.RETRY
        self._log_left_out(furthest, step)
        return Outcome.LEAVE_OUT

    def _log_left_out(self, machine: int, step: int) -> None:
        self._left_out_batches += 1
        if math.log10(self._left_out_batches).is_integer():  # The 1st, 10th, 100th, ...
            log_warning(
                "machines-differ",
                "at step %d, machine %d has passed a batch without run.all_reduce(), so this "
                "machine leaves it out, too (%d so far)",
                step, machine, self._left_out_batches, mild=self._left_out_batches == 1,
            )  # fmt: skip

    def _align_rates(
        self, frames: Frames, other_machine: int, optimizers: Sequence[Optimizer], step: int
    ) -> None:
        """Handles a difference between the rates of this machine and `other_machine`.

        One of them is the reference. The other adopts its current rates, and raises a ConfigError
        if the last step has already used different ones.
        """
        is_reference = self._machine == self._reference
        late_machine = other_machine if is_reference else self._machine
        reference_rates = frames.infos[self._reference].rates
        late_rates = frames.infos[late_machine].rates
        groups = [group for optimizer in optimizers for group in optimizer.param_groups]
        if len(late_rates) != len(reference_rates):
            return
        for index, (late_rate, rate) in enumerate(zip(late_rates, reference_rates, strict=True)):
            if late_rate is None or rate is None or late_rate == rate:
                continue
            is_current = index < len(groups)  # The last used rates follow; see `rates`.
            if is_current and not is_reference:
                set_option(groups[index], "lr", rate)
            if math.isclose(late_rate, rate, rel_tol=RATE_TOLERANCE):
                continue
            difference = (
                f"machine {late_machine} has the learning rate {late_rate:g}, and machine "
                f"{self._reference} has {rate:g}"
            )
            if not (is_current or is_reference):
                raise ConfigError(
                    f"in the step before step {step}, {difference}. Set the rate before "
                    f"run.all_reduce(), which makes it equal. {USE_RUN_STEP}"
                )
            if is_current and not self._has_warned_of_rates:
                self._has_warned_of_rates = True
                log_warning(
                    "loop-variables",
                    "at step %d, %s, which all machines use. The scheduler may be missing from "
                    "connect(), or follow a variable of the loop. %s",
                    step, difference, USE_RUN_STEP,
                )  # fmt: skip


def _has_skipped(frames: Frames, machine: int, other_machine: int) -> bool:
    """Returns whether one of two machines is ahead because it has left out a batch."""
    # `batch.place` is (loop, index), and `batch.batches` counts batches since the last exchange. If
    # that exceeds `gradient.passes`, the batches in the gradient, one was skipped.
    headers = frames.headers[machine], frames.headers[other_machine]
    behind, ahead = sorted(headers, key=lambda header: header.batch.place)
    # With no new batch, `behind` is in a second exchange of its batch, as for a second optimizer.
    # Any new batch of `ahead` then means that it has left that exchange out.
    if not behind.batch.batches:
        return ahead.batch.batches > 0
    return ahead.batch.batches > max(behind.batch.batches, ahead.gradient.passes)


def _format_label(label: BatchLabel) -> str:
    loop, index = label.place
    return f"index {index} of its loop number {loop}"


def _learning_rates(optimizer: Optimizer) -> Rates:
    rates = [group.get("lr") for group in optimizer.param_groups]
    return [None if rate is None else float(rate) for rate in rates]


def _parse_farewells(farewells: Mapping[int, bytes]) -> dict[int, Farewell]:
    parsed = {}
    for machine, data in list(farewells.items()):
        with suppress(ValueError, TypeError):
            parsed[machine] = Farewell(*map(int, json.loads(data)))
    return parsed
