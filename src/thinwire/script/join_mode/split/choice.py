"""Decides whether the machines of a new run split their steps, and logs the run's choices.

With *split* steps, all machines read the same batches, and each computes a part of every step. A
*cut* says what they divide. In an *elastic* run, machines may come and go.
"""

from __future__ import annotations

from collections.abc import Sequence

from thinwire.base.log import LOG
from thinwire.base.warning import log_warning
from thinwire.coordination.plans.cut import Cut
from thinwire.script.join_mode.split.cuts import NO_LOADER
from thinwire.script.join_mode.watch.advice import option_for_shards
from thinwire.script.join_mode.watch.roles import is_first_rank

TOO_SLOW = (
    "according to --speed, the fastest machine finishes a whole step before another finishes its "
    "part"
)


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


def log_one_machine(reason: str, may_accept: bool = False) -> None:
    """Logs that a run cannot split its steps, and how to use two machines anyway.

    Args:
        reason: why the steps are not split.
        may_accept: whether the user can accept that the script sees only parts of its batches.
    """
    remedy = (
        f"To train on several, start a new run with {option_for_shards()}: that shards the data, "
        "and gives a different model"
    )
    if may_accept:
        remedy = "If that line may cover only one machine's samples, pass --batch split"
    if is_first_rank():
        log_warning(
            "whole-steps",
            "this script's steps cannot be split, since %s. So one machine trains, and any other "
            "stands by. %s. Or divide the work yourself, with thinwire.connect",
            reason, remedy,
        )  # fmt: skip


def log_no_loader() -> None:
    """Logs how an elastic run with local steps trains a script that draws its batches itself."""
    if is_first_rank():
        LOG.info(
            "the script trains without a DataLoader, so each machine takes whole steps on batches "
            "of its own. To end sooner than on one machine, divide the script's batch size or its "
            "steps by the number of machines"
        )
