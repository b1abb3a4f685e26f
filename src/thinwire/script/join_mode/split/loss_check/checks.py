"""Checks each kind of loss of a training once.

A stage's first step is recorded. A loss of another kind that appears later is recorded when it
appears again. For each backward pass, the calls are `pass_begins` and then `pass_ends`.
"""

from __future__ import annotations

from threading import current_thread, main_thread
from typing import Any, NamedTuple

import torch
from torch import Tensor

from thinwire.base.system import REAL
from thinwire.script.join_mode.split.loss_check.check import Unchecked, mixes_samples, parts_add_up
from thinwire.script.join_mode.split.loss_check.head import Head
from thinwire.script.join_mode.split.loss_check.optional import OptionalTerms
from thinwire.script.join_mode.split.loss_check.tape import Tape
from thinwire.script.join_mode.split.script_frames import script_line

RECORDED_PASSES = 4
"""The number of backward passes that are recorded in a first step, or to find a loss again."""
MAX_UNUSED_BATCHES = 8
"""The number of batches that are followed without a backward pass. Each may stay in memory."""
Kind = tuple[str, ...]
"""A loss's place among those of its batch, and the operations that put its terms together."""


class Finding(NamedTuple):
    """Why a loss may not be computed on a part of a batch.

    Args:
        reason: for the log.
        is_certain: False if the loss could not be checked.
    """

    reason: str
    is_certain: bool


class LossChecks:
    """Records and checks the losses of one process.

    Attributes:
        tape: records the script's operations.
        optional_terms: reads the script's functions.
        passes_left: the number of backward passes that are still to be recorded.
        kinds: the kinds of loss that have appeared, and whether each has been checked.
        seconds: the time that all checks have taken.
    """

    def __init__(self) -> None:
        self.tape = Tape()
        self.optional_terms = OptionalTerms()
        self.passes_left = RECORDED_PASSES
        self.kinds: dict[Kind, bool] = {}
        self.seconds = 0.0
        self._has_recorded = False
        self._is_first_step = True
        self._head: Head | None = None
        self._unused_batches = 0

    def stage_begins(self) -> None:
        """Forgets the losses of the previous loop or optimizer."""
        self.kinds = {}
        self.passes_left = RECORDED_PASSES
        self._is_first_step = True

    @property
    def awaits_loss(self) -> bool:
        """Whether a loss that has appeared is to be checked when it appears again."""
        return bool(self.passes_left) and not all(self.kinds.values())

    def is_missed(self, kind: Kind) -> bool:
        """Returns whether a loss with a further term appears again, too late to be checked."""
        if self.passes_left or self.kinds.get(kind, True):
            return False
        lengths = (len(known_kind) for known_kind, is_checked in self.kinds.items() if is_checked)
        return len(kind) > max(lengths, default=0)

    def sweep_begins(self) -> None:
        """Forgets the batches of an earlier sweep, which may have computed the data's mean."""
        if current_thread() is main_thread():
            self.tape.forget_batches()
            self._unused_batches = 0

    def batch_arrives(self, batch: Any, samples: int) -> None:
        """Follows a batch from its loader, which may be long before the script gets it."""
        if current_thread() is not main_thread() or self._unused_batches >= MAX_UNUSED_BATCHES:
            return
        self._unused_batches += 1
        self.batch_begins(samples)
        if self.tape.watch.is_on:
            self.tape.add_batch(batch)

    def batch_begins(self, samples: int) -> None:
        """Records the following operations, if a loss is still to be checked."""
        self.tape.samples = samples
        self.record()

    def record(self) -> None:
        """Like `batch_begins`, for a batch that another thread may have loaded."""
        is_training = current_thread() is main_thread() and torch.is_grad_enabled()
        if is_training and self.passes_left and self.tape.samples > 1:
            self._has_recorded = True
            self.tape.watch.start()
            self.optional_terms.watch.start()

    def pause(self) -> None:
        """Records nothing until the next call of `record`."""
        self.tape.watch.stop()
        self.optional_terms.watch.stop()

    def pass_begins(self, loss: Tensor, kind: Kind) -> None:
        """Keeps the head of a loss that is still to be checked."""
        if kind not in self.kinds:
            self.kinds[kind] = False
            if not self._has_recorded:
                self.passes_left = 1 + RECORDED_PASSES
        if self._has_recorded and self.kinds.get(kind) is False:
            self.kinds[kind] = True
            self._head = self.tape.head_of(loss)
            self.optional_terms.pass_begins()

    def pass_ends(self) -> Finding | None:
        """Checks the pass's loss, now that the model has freed its activations."""
        head = self._head
        self._head = None
        start_time = REAL.monotonic()
        finding = None if head is None else _check(head, self.tape, self.optional_terms.reason)
        self.tape.layer_inputs = []
        self.seconds += REAL.monotonic() - start_time
        self.passes_left -= 1
        self._unused_batches = 0
        is_done = not self._is_first_step and bool(self.kinds) and all(self.kinds.values())
        if finding is not None or is_done or not self.passes_left:
            self.stop()
        self.record()
        return finding

    def first_step_ends(self) -> None:
        """Stops recording, unless a loss of the first step was missed."""
        self._is_first_step = False
        if self.kinds and all(self.kinds.values()):
            self.stop()

    def stop(self) -> None:
        """Stops recording until a new kind of loss appears."""
        self.passes_left = 0
        self._has_recorded = False
        self._head = None
        self.tape.clear()
        self.optional_terms.clear()


def _check(head: Head, tape: Tape, optional_term: str) -> Finding | None:
    for prepared in tape.layer_inputs:
        if mixes_samples(prepared.head, tape.samples):
            reason = f"{prepared.place} gives a model samples that depend on each other"
            return Finding(reason, is_certain=True)
    loss = f"the loss of {script_line()}"
    try:
        if not parts_add_up(head, tape.samples):
            return Finding(f"{loss} compares the samples of a batch with each other", True)
    except Unchecked as error:
        return Finding(f"{loss} may compare its samples, and {error}", is_certain=False)
    # Without a checked call, it is most likely the model itself that has read its inputs.
    if tape.library_read and tape.has_checked_call:
        return Finding(f"{tape.library_read} reads the samples' values", is_certain=False)
    return Finding(optional_term, is_certain=False) if optional_term else None
