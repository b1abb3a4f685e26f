"""Logs how a run splits its steps, or why it does not."""

from __future__ import annotations

from collections.abc import Sequence

from thinwire.base.log import LOG, routine
from thinwire.base.warning import log_warning
from thinwire.coordination.plans.cut import Cut
from thinwire.script.join_mode.split.cuts import NO_LOADER
from thinwire.script.join_mode.watch.advice import option_for_shards
from thinwire.script.join_mode.watch.roles import is_first_rank

TOO_SLOW = (
    "according to --speed, the fastest machine finishes a whole step before another finishes its "
    "part"
)

NOT_SPLIT = (
    "each machine now computes whole steps, so the run ends no sooner than on one machine: %s. "
    "Start a new run with %s, which gives each machine its own batches"
)
AT_MODEL = (
    "the {} rows of each call of the model. The rest of the script gets whole batches, as on one "
    "machine"
)
SEES_PARTS = ". The script's own counts of samples and hits cover only this machine's part"
USE_LOADER_SPLIT = (
    "To divide the batches in the loader, as DDP does, pass --batch split. The script then sees "
    "only its machine's part of each step"
)


class SplitLog:
    """Logs each choice of one process once. Only a machine's first rank logs."""

    def __init__(self) -> None:
        self._logged_cuts: set[Cut] = set()
        self._has_explained_whole_steps = False

    def split(self, cut: Cut, way: str) -> None:
        """Logs how each step is divided, unless this cut was logged before."""
        if cut not in self._logged_cuts and is_first_rank():
            self._logged_cuts.add(cut)
            routine("the machines split %s", way)

    def gains_little(self, cause: str, could_cut_loader: bool) -> None:
        """Logs why the split at the model is slow."""
        if is_first_rank():
            remedy = f". {USE_LOADER_SPLIT}" if could_cut_loader else ""
            LOG.info("splitting the calls of the model gains little, since %s%s", cause, remedy)

    def unsplit_calls(self, reason: str) -> None:
        """Logs why the model's calls are not divided."""
        if is_first_rank():
            LOG.info("the calls of the model cannot be split, since %s", reason)

    def whole_steps(self, reason: str) -> None:
        """Warns that all machines do the same work."""
        if not self._has_explained_whole_steps and is_first_rank():
            log_warning("whole-steps", NOT_SPLIT, reason, option_for_shards())
        self.whole_steps_are_explained()

    def whole_steps_are_explained(self) -> None:
        """Keeps `whole_steps` silent, since another message has given the reason."""
        self._has_explained_whole_steps = True

    def one_machine(self, reason: str, could_cut_loader: bool) -> None:
        """Warns that a run cannot split its steps, and says how to use two machines anyway.

        Args:
            reason: why the steps are not split.
            could_cut_loader: whether `--batch split` would divide them.
        """
        self.whole_steps_are_explained()
        remedy = (
            f"To train on several, start a new run with {option_for_shards()}: that shards the "
            "data, and gives a different model"
        )
        if could_cut_loader:
            remedy = USE_LOADER_SPLIT
        if is_first_rank():
            log_warning(
                "whole-steps",
                "this script's steps cannot be split, since %s. So one machine trains, and any "
                "other stands by. %s. Or divide the work yourself, with thinwire.connect",
                reason, remedy,
            )  # fmt: skip


def why_not_split(local_cut: Cut, shapes: Sequence[tuple[int, int, int, str]]) -> str:
    """Returns why machines with these `MachineShape`s cannot split their steps; "" if they can."""
    # A shape is (ranks, batch size, accumulation, word). The word describes the machine's cut.
    for machine, (*_, word) in enumerate(shapes):
        if not word:
            return f"machine {machine} has begun this run without --batch split"
    if local_cut.reason:
        return local_cut.reason
    for machine, shape in enumerate(shapes):
        if shape[:3] != shapes[0][:3]:
            first_text, other_text = (" x ".join(map(str, s[:3])) for s in (shapes[0], shape))
            return (
                f"ranks x batch size x accumulation is {first_text} on machine 0, and "
                f"{other_text} on machine {machine}"
            )
    for machine, (*_, word) in enumerate(shapes):
        if word != local_cut.word:
            return f"machine {machine} has begun this run with a different accumulation or model"
    return ""


def log_fallback(reason: str, machines: int) -> None:
    """Logs that steps are not split, although the command has asked for it."""
    if is_first_rank():
        log_warning(
            "whole-steps",
            "steps are not split, since %s. Each machine takes whole steps on its own data, as "
            "with --batch keep. A script with a fixed number of steps then ends no sooner, unless "
            "you divide its %s by %d",
            reason, "batch size" if reason == NO_LOADER else "steps", machines,
        )  # fmt: skip


def log_no_loader() -> None:
    """Logs how an elastic run with local steps trains a script that draws its batches itself."""
    if is_first_rank():
        LOG.info(
            "the script trains without a DataLoader, so each machine takes whole steps on batches "
            "of its own. To end sooner than on one machine, divide the script's batch size or its "
            "steps by the number of machines"
        )
