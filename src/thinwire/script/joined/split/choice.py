"""Decides whether the machines of a new run split their steps, and logs the run's choices."""

from __future__ import annotations

from collections.abc import Sequence

from thinwire.base.log import LOG, detail
from thinwire.base.warning import log_warning
from thinwire.script.joined.data.roles import is_first_rank
from thinwire.script.joined.data.shards import StepRatioPlan
from thinwire.script.joined.split.cuts import NO_LOADER, Cut

TOO_SLOW = "by --speed the fastest machine is done with a whole step before another with its part"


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
            "steps are not split, since %s. Each machine takes whole steps on other data, as with "
            "--batch keep. A script with a fixed number of steps then ends no sooner, unless you "
            "divide its %s by %d", why, "batch size" if why == NO_LOADER else "steps", machines,
        )  # fmt: skip


def log_shares(plans: Sequence[StepRatioPlan]) -> None:
    """Logs what the last of a run's plans changes."""
    *earlier, plan = plans
    ratio = ":".join(map(str, plan.shares))
    if plan.how == "timing":
        detail("to time a whole step, the machines split a few steps in the ratio %s", ratio)
        return
    lasting = [each.shares for each in earlier if each.how != "timing"]
    before = lasting[-1] if lasting else (1,) * len(plan.shares)
    if plan.shares != before:
        how = "given" if plan.how == "typed" else plan.how
        LOG.info("by their %s speeds, the machines split each step in the ratio %s", how, ratio)
    for machine, share in enumerate(plan.shares):
        if before[machine] and not share:
            log_warning(
                "slow-machine",
                "machine %d is slow: even with the smallest part of a step it would hold up the "
                "others. They take all samples, and rounds do not wait for it. You may stop it",
                machine,
            )  # fmt: skip
