"""Logs where synchronous steps differ from one machine's, or gain nothing."""

from __future__ import annotations

from thinwire.base.log import LOG
from thinwire.base.system import REAL
from thinwire.base.warning import log_warning
from thinwire.script.join_mode.split.choice import SplitChoice
from thinwire.script.join_mode.synchronous.support import (
    differences_to_one_machine,
    warn_of_unused_settings,
)
from thinwire.script.join_mode.watch.roles import is_first_rank
from thinwire.sync.reducer.frames import Frames

MAX_WHOLE_STEPS = 64
MIN_WHOLE_STEPS = 12
MAX_WHOLE_SECONDS = 30.0
"""The limits on consecutive unsplit steps, beyond which a loader's prefetching is not the cause.

The limit is `MAX_WHOLE_STEPS`, or `MIN_WHOLE_STEPS` if the steps take over `MAX_WHOLE_SECONDS`.
"""
CHANGED_BEFORE_MEAN = (
    "at step %d the script changed its gradients before they were averaged, so the change was "
    "based only on this machine's part. This happens at a later optimizer's first step, and at "
    "a step with fewer backward passes than usual, so it may recur in each epoch. To avoid it, "
    "clip with torch.nn.utils.clip_grad_norm_"
)


class StepWarnings:
    """Keeps each message of one process from being repeated in every step."""

    def __init__(self, choice: SplitChoice) -> None:
        self._choice = choice
        # Whether the logged differences have named BatchNorm; None before they are logged.
        self._logged_batch_norm: bool | None = None
        self._whole_steps = 0
        self._whole_since = 0.0
        self._has_warned_of_change = False

    def exchange_ends(self, frames: Frames, is_whole: bool) -> None:
        """Runs on the first rank; `is_whole` if this machine has computed the whole step."""
        if not self._logged_batch_norm:
            self._log_differences(self._choice.cuts_batch_norm)
        if (is_whole or self._whole_steps) and not frames.is_void:
            self._count_whole_steps(frames)

    def _log_differences(self, has_batch_norm: bool) -> None:
        """Logs why the result differs from single-machine training; again if BatchNorm appears."""
        if self._logged_batch_norm is None:
            warn_of_unused_settings()
        elif not has_batch_norm:
            return
        self._logged_batch_norm = has_batch_norm
        LOG.info("%s", differences_to_one_machine(has_batch_norm))

    def _count_whole_steps(self, frames: Frames) -> None:
        """Counts consecutive steps that no machine has split, and warns if there are too many."""
        if not all(info.is_whole for info in frames.infos.values()):
            self._whole_steps = 0
            return
        now = REAL.monotonic()
        self._whole_steps += 1
        if self._whole_steps == 1:
            self._whole_since = now
        is_long = now - self._whole_since > MAX_WHOLE_SECONDS
        if self._whole_steps >= (MIN_WHOLE_STEPS if is_long else MAX_WHOLE_STEPS):
            reason = f"the last {self._whole_steps} steps have had no batch that could be cut"
            self._choice.steps_stay_whole(reason)

    def gradient_was_changed(self, step: int) -> None:
        """Warns once that the script has written to the gradient of a part."""
        if is_first_rank() and not self._has_warned_of_change:
            self._has_warned_of_change = True
            log_warning("partial-gradient", CHANGED_BEFORE_MEAN, step)
