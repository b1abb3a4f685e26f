"""Lets all machines drop a batch that the script has skipped on one of them.

Each machine sends a frame (the metadata beside its gradient) with the *place* of its batch: the
epoch and the batch's index. If the places differ, the exchange is void: no machine uses its result.
The machines at the furthest batch repeat the exchange. The other machines run their steps up to
that batch without any effect.

When a script skips a batch, its machine reports that at once, in a frame without a gradient. The
other machines thus do not wait for its next batch, which may never come.

A step that other machines have already taken cannot be dropped. A machine that has missed such a
step receives their training state.
"""

from __future__ import annotations

import math

from thinwire.base.warning import log_warning, warn_once
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.synchronous.replica import ScriptReplica, StepOutcome, Trained
from thinwire.script.join_mode.synchronous.schedules import Schedules
from thinwire.sync.reducer.frames import BatchLabel, Frames, furthest_batch

MAX_DROPS = 256
"""A machine stops dropping batches after this many consecutive drops."""
MAX_ACCUMULATED_DROPS = 2
"""Replaces `MAX_DROPS` for steps that accumulate several batches.

Loops that count the accumulated batches themselves never reach the same batch again.
"""
MAX_NOTICES = 8
"""A loop that skips batches before this many steps in a row stops reporting skips at once."""
DROPPED = (
    "the script has skipped a batch at step %d on machines %s only, so the others drop it, too (%d "
    "such batches so far). Their optimizers and schedulers take no step, but the script's own "
    "counts and sums include that batch. To make the same decision on all machines, test the loss, "
    "as with torch.isnan(loss); with --batch split, after backward()"
)
DIFFERENT_BATCHES = (
    "the machines average gradients of different batches, so the result differs from training on "
    "one machine. The script has skipped a batch during gradient accumulation on some machines "
    "only, or has resumed at a different position in its data. Skip based on the loss, as with "
    "torch.isnan(loss), and restore the loader's position along with the model; or take the steps "
    "yourself, with thinwire.connect"
)
_NO_BATCH = BatchLabel()


class BatchDrops:
    """Decides which batches one rank drops.

    Only a machine's first rank sees the frames, and it tells the other ranks what it finds.

    For each gradient, `SyncSession` calls `take_label` and `drops`. After a valid exchange it calls
    `step_is_averaged`; after a void one `furthest_in`, `follow`, and `drops` again.
    """

    def __init__(self, data: MachineData, replica: ScriptReplica) -> None:
        self._activity = data.activity
        self._splitter = data.splitter
        self._replica = replica
        self._schedules = Schedules(replica, made_after=data)
        self._furthest = _NO_BATCH
        self._trained_batches = 0
        # Whether the last step had the same batch on all machines; None before the first.
        self._was_together: bool | None = None
        self._drops = 0
        self._notices = 0
        self._has_skipped = False
        self._warning_count = 0
        # For each optimizer, the place of the batch and the step count at its last gradient.
        self._last_gradients: dict[int, tuple[tuple[int, ...], int]] = {}

    def take_label(self, trained: Trained) -> BatchLabel:
        """Returns the label of the gradient that the script has just completed."""
        has_trainer = self._activity.fit is not None
        steps = trained.counter.steps
        batches = self._splitter.trained_batches - self._trained_batches
        self._trained_batches += batches
        if batches:
            self._notices = self._notices + 1 if self._has_skipped else 0
            self._has_skipped = False
        # A trainer counts a step for each batch, even a skipped one.
        place = (0, steps) if has_trainer else self._splitter.part.place
        # A script that has loaded a checkpoint may begin its data anywhere.
        is_near = not trained.first_step if self._was_together is None else self._was_together
        position = place, steps
        is_repeat = self._last_gradients.get(trained.number) == position
        self._last_gradients[trained.number] = position
        limit = MAX_ACCUMULATED_DROPS if batches > 1 else MAX_DROPS
        return BatchLabel(
            place=place,
            batches=0 if has_trainer else batches,
            step=sum(self._replica.steps.values()),
            may_drop=bool(place) and is_near and self._drops < limit,
            terms=self._splitter.take_terms(),
            is_repeat=is_repeat,
        )

    def notice_of_skip(self, trained: Trained, place: tuple[int, ...]) -> BatchLabel | None:
        """Returns a label that reports a skipped batch; None if the next gradient will show it."""
        self._has_skipped = True
        has_gradient = self._splitter.trained_batches > self._trained_batches
        is_known = place < self._furthest.place
        if has_gradient or is_known or self._notices >= MAX_NOTICES or not self._was_together:
            return None
        epoch, index = place
        return self.take_label(trained)._replace(
            place=(epoch, index + 1),
            is_empty=True,
            schedule=self._schedules.steps(),
            terms=0,
            is_repeat=False,
        )

    @property
    def is_dropping(self) -> bool:
        """Whether the script has a batch that is known to be dropped."""
        place = self._splitter.part.place
        return self._activity.fit is None and place != () and place < self._furthest.place

    @property
    def is_awaited(self) -> bool:
        """Whether another machine has the gradient of a batch that this script has not reached."""
        return bool(self._furthest.place) and not self._furthest.is_empty

    def follow(self, furthest: BatchLabel) -> None:
        """Records the furthest batch of any machine, after a void exchange."""
        self._furthest = furthest._replace(place=tuple(furthest.place))

    def drops(self, label: BatchLabel) -> StepOutcome | None:
        """Returns how the step with this label is dropped; None if it must have its effect."""
        furthest = self._furthest
        if not (label.may_drop and label.place < furthest.place):
            self._furthest = _NO_BATCH
            return None
        self._drops += 1
        if _has_missed_step(label, furthest):
            return StepOutcome.UNCOUNTED  # The next exchange then shows the missed step.
        # Count this step only if the machines ahead have counted one for the skipped batch.
        is_counted = label.step < furthest.step
        if furthest.is_empty or not is_counted:
            self._schedules.save()
        return StepOutcome.DROPPED if is_counted else StepOutcome.UNCOUNTED

    def batch_ends(self) -> None:
        """Runs when the script is done with a batch."""
        self._schedules.restore_if_beyond(self._furthest.schedule)

    def step_is_averaged(self, is_together: bool) -> None:
        """Records a valid exchange, and whether all machines were at the same batch in it."""
        self._was_together = is_together
        self._drops = 0

    def furthest_in(self, frames: Frames, step: int) -> BatchLabel:
        """Returns the label of the furthest batch, and warns if a machine loses a gradient."""
        headers = [*frames.headers.values()]
        furthest = furthest_batch(headers)
        if any(_has_missed_step(header.batch, furthest) for header in headers):
            return furthest
        behind = (header for header in headers if header.batch.place < furthest.place)
        # A newcomer has run through the earlier steps without seeing which batches they skip.
        if not all(header.batch.is_empty or header.is_newcomer for header in behind):
            self._warning_count += 1
            ahead = [m for m, frame in frames.items() if frame.header.batch.place == furthest.place]
            # Warn the 1st, 10th, 100th time, and so on.
            if math.log10(self._warning_count).is_integer():
                log_warning("machines-differ", DROPPED, step, ahead, self._warning_count)
        return furthest


def _has_missed_step(label: BatchLabel, furthest: BatchLabel) -> bool:
    """Returns whether other machines have stepped while this one kept adding to its gradient."""
    return label.is_repeat and label.place < furthest.place and label.step < furthest.step


def check_same_batch(frames: Frames) -> bool:
    """Returns whether all machines are at the same batch; warns if they averaged different ones."""
    if frames.have_same_label:
        return True
    headers = [header for header in frames.headers.values() if header.batch.place]
    places = {header.batch.place for header in headers}
    counts = {header.batch.batches for header in headers if not header.is_newcomer}
    if len(places) > 1 or len(counts) > 1:
        warn_once("machines-differ", DIFFERENT_BATCHES)
    return len(places) < 2
