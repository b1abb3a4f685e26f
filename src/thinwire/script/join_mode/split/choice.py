"""Decides whether the machines of a new run split their steps, and logs the run's choices."""

from __future__ import annotations

from collections.abc import Sequence

from thinwire.base.log import LOG
from thinwire.base.warning import log_warning
from thinwire.coordination.plans.deal import Cut
from thinwire.script.join_mode.split.cuts import NO_LOADER
from thinwire.script.join_mode.watch.roles import is_first_rank

TOO_SLOW = (
    "according to --speed, the fastest machine finishes a whole step before another finishes its "
    "part"
)


def why_not_split(own: Cut, shapes: Sequence[tuple[int, int, int, str]]) -> str:
    """Returns why machines with these `MachineShape`s cannot split their steps; "" if they can."""
    for machine, (*_, word) in enumerate(shapes):
        if not word:
            return f"machine {machine} has begun this run without --batch split"
    if own.why:
        return own.why
    for machine, shape in enumerate(shapes):
        if shape[:3] != shapes[0][:3]:
            first, other = (" x ".join(map(str, each[:3])) for each in (shapes[0], shape))
            return (
                f"ranks x batch size x accumulation is {first} on machine 0, and {other} on "
                f"machine {machine}"
            )
    for machine, (*_, word) in enumerate(shapes):
        if word != own.word:
            return f"machine {machine} has begun this run with another accumulation or model"
    return ""


def log_fallback(why: str, machines: int) -> None:
    """Logs that steps are not split, although the command has asked for it."""
    if is_first_rank():
        log_warning(
            "whole-steps",
            "steps are not split, since %s. Each machine takes whole steps on its own data, as "
            "with --batch keep. A script with a fixed number of steps then ends no sooner, unless "
            "you divide its %s by %d", why, "batch size" if why == NO_LOADER else "steps", machines,
        )  # fmt: skip


def log_one_machine(why: str) -> None:
    """Logs what an elastic run whose steps cannot be split needs in order to use two machines."""
    if is_first_rank():
        log_warning(
            "whole-steps",
            "this script's steps cannot be split, since %s. So one machine trains, and any other "
            "stands by. To train on two, they must shard the data, and begin together: for a new "
            "run, add --machines 2 to the first one's `thinwire run`. Or divide the work yourself, "
            "with thinwire.connect", why,
        )  # fmt: skip


def log_no_loader() -> None:
    """Logs how an elastic run trains a script that draws its batches itself."""
    if is_first_rank():
        LOG.info(
            "the script trains without a DataLoader, so each machine takes whole steps on batches "
            "of its own. To end sooner than on one machine, divide the script's batch size or its "
            "steps by the number of machines"
        )
