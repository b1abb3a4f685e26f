"""Warnings about local steps that no round has sent, when a program saves its model or ends."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from torch import nn

from thinwire.base.warning import log_warning, warn

MATTERS = 0.01
"""A last save that lacks more than this share of a run's steps gets a warning, not just a line."""
SAVE_IN_CODE = (
    "Save it inside `with optimizer.agreed_model():`. To resume later, save each rank's "
    "optimizer.state_dict(), too"
)
SAVE_IN_SCRIPT = "Save model.state_dict(), or call model.eval() first"
END_IN_CODE = "Call optimizer.finish() on all ranks after the last step"
END_IN_SCRIPT = "Let all ranks take the same steps, and reach the end of the script"
KEEP_IN_CODE = "save after finish(), or train for a multiple of a fixed H"
KEEP_IN_SCRIPT = (
    "score and save it after the training loop, or give an --H that divides the steps until then, "
    "and those of an epoch"
)


@dataclass(eq=False)
class Unsent:
    """Counts local steps that no round has sent yet, and warns if they are about to be lost.

    Args:
        steps: how many.
        saved: whether the optimizer's state has been saved since the last of them.
        exported: whether the model has been saved since, and the optimizer's state has not.
        warned: whether the program was warned of that.
        reads_agreed: whether `model.state_dict()` now returns the model that all agree on.
        holds_own: whether the parameters now hold this worker's local steps.
        lacks: how many of the last local steps that model lacks, and how many the run has.
        lacked: what `lacks` returned when the model was last read.
        since: local steps since then.
        closed: whether a round has run since then.
        is_stopping: whether the program was told to stop, and so is expected to lose steps.
        is_of_script: whether the program knows nothing of thinwire, and so has no `LocalSGD`.
        named_missing: whether it was told that its saved model lacks steps.
        process: the one that made the optimizer; a forked child does not count.
    """

    steps: int = 0
    saved: bool = False
    exported: bool = False
    warned: bool = False
    reads_agreed: Callable[[], bool] = bool
    holds_own: Callable[[], bool] = bool
    lacks: Callable[[], tuple[int, int]] = lambda: (0, 0)
    lacked: tuple[int, int] = (0, 0)
    since: int = 0
    closed: bool = False
    is_stopping: Callable[[], bool] = bool
    is_of_script: bool = False
    named_missing: bool = False
    process: int = field(default_factory=os.getpid)

    def stepped(self) -> None:
        """Counts a local step; warns if the model was saved just before it."""
        self.warn_of_export()
        self.steps, self.saved, self.since = self.steps + 1, False, self.since + 1

    def sent(self) -> None:
        """Resets the count after a round has sent the steps."""
        self.warn_of_export()
        self.steps, self.saved, self.closed = 0, False, True

    def sent_all_but(self, steps: int) -> None:
        """Counts only the last steps, after a late round has brought those before."""
        self.steps = min(self.steps, max(1, steps))

    def state_saved(self) -> None:
        """Notes that the optimizer's state, which holds these steps, was saved."""
        self.saved, self.exported = True, False

    def model_saved(self, pickled: bool = False) -> None:
        """Notes that the program has read the model's state, perhaps to save it.

        Args:
            pickled: whether the module itself was pickled, with the parameters as they are.
        """
        is_own = pickled and self.holds_own()
        self.lacked = self.lacks() if self.steps and not is_own else (0, 0)
        self.since, self.closed = 0, False
        if self.steps and not self.saved and os.getpid() == self.process:
            self.exported = is_own or not self.reads_agreed()

    def warn_of_export(self) -> None:
        """Warns if the model was saved between two rounds."""
        if self.exported and not self.warned:
            self.warned = True
            warn(
                "unsent-steps",
                f"the model was saved after {self.steps} local steps that no round has sent: it "
                f"is this rank's alone. {SAVE_IN_SCRIPT if self.is_of_script else SAVE_IN_CODE}",
            )
        self.exported = False

    def ended(self) -> None:
        """Warns, when the optimizer is gone, that local steps are lost with it."""
        failed = hasattr(sys, "last_value") or sys.exc_info()[0] is not None
        if failed or os.getpid() != self.process or self.is_stopping():
            return
        if self.steps and not self.saved:
            log_warning(
                "unsent-steps",
                "the optimizer ended with %d local steps that no round has sent: the ranks' models "
                "differ by them. %s",
                self.steps,
                END_IN_SCRIPT if self.is_of_script else END_IN_CODE,
            )
        # Some loops save at the top, and so take one more step after their last save.
        if self.closed and self.since <= 1:
            self.warn_of_missing_steps()

    def warn_of_missing_steps(self) -> None:
        """Warns once if the model that was read last lacks steps."""
        lacked, steps = self.lacked
        if lacked and not (self.named_missing or self.is_stopping()):
            self.named_missing = True
            way_out = KEEP_IN_SCRIPT if self.is_of_script else KEEP_IN_CODE
            log_warning(
                "unsent-steps",
                "the saved model is that of the last round, and lacks the last %d of %d steps. To "
                "keep them, %s",
                lacked, steps, way_out, mild=lacked <= MATTERS * steps,
            )  # fmt: skip


class _OfCopy:
    """Warns when a copy is saved that was made while the model held local steps.

    The copy itself keeps them: as a target network or an old policy it must equal what trains.
    """

    def __init__(self, unsent: Unsent) -> None:
        self._unsent, self._steps = unsent, unsent.steps

    def __call__(self, *_: Any) -> None:
        if not self._unsent.warned:
            self._unsent.warned = True
            warn(
                "unsent-steps",
                f"a copy of the model is saved that was made after {self._steps} local steps which "
                "no round had sent: it is this rank's alone. For the model that all ranks agree "
                "on, copy model.state_dict()",
            )

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        self()
        return type, (slice(None),)


class SaveHook:
    """Lets `Unsent` know when a module's state is read; in a copy of the module it does nothing.

    Hooks are pickled and copied with their module, and a copy must work without thinwire.
    """

    def __init__(self, unsent: Unsent) -> None:
        self._unsent = unsent

    def __call__(self, module: nn.Module, prefix: str, keep_vars: bool) -> None:
        """Notes that the module's state is being read."""
        self._unsent.model_saved()

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        """Returns the copy's hook; `slice` accepts any three arguments, and does nothing."""
        unsent = self._unsent
        return _OfCopy(unsent) if unsent.steps and unsent.holds_own() else slice

    def __reduce__(self) -> tuple[Any, ...]:
        """Notes that the module is being pickled; the unpickled hook does nothing."""
        self._unsent.model_saved(pickled=True)
        return type, (slice(None),)
