"""Decides whether the machines of a new run split their steps, and logs the run's choices."""

from __future__ import annotations

from collections.abc import Sequence

from thinwire.base.command import command_options
from thinwire.base.log import LOG
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError
from thinwire.script.joined.data.roles import is_first_rank
from thinwire.script.joined.split.cuts import NO_LOADER, Cut
from thinwire.script.joined.split.plans import SharePlan

NO_GAIN = "a part of a step has proved to take nearly as long as all of it"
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


def needs_numbers(why: str) -> ConfigError:
    """Returns the error for an elastic run whose steps cannot be split."""
    return ConfigError(
        f"this script's steps cannot be split, since {why}. So the machines must shard its data, "
        "and need their numbers from the start. For two machines, put these before the command:\n"
        + "\n".join(f"  {each}" for each in command_options()["join"].get("numbered", ()))
    )


def log_shares(before: SharePlan, plan: SharePlan, cut: Cut, machine: int) -> None:
    """Logs what a plan changes, on the machine with this number."""
    takers = plan.takers
    ratio = ":".join(str(plan.shares[each]) for each in plan.members)
    joined = sorted({*plan.members} - {*before.members})
    left = sorted({*before.takers} - {*plan.members})
    if plan.how == "alone" or machine not in plan.members:
        return
    if joined or left:
        events = [f"machine {each} has joined" for each in joined]
        events += [f"machine {each} has left" for each in left]
        result = (
            f"machines {', '.join(map(str, plan.members))} split each step in the ratio {ratio}"
        )
        if len(takers) == 1:
            result = f"machine {takers[0]} takes whole steps"
        LOG.info("%s, so %s", " and ".join(events), result)
    elif plan.shares != before.shares:
        how = "given" if plan.how == "typed" else "measured"
        LOG.info("by their %s speeds, the machines split each step in the ratio %s", how, ratio)
    for each in sorted({*joined, *before.takers} & {*plan.members} - {*takers}):
        why = "is slow: even with the smallest part of a step it would hold up the others"
        if len(takers) == cut.capacity:
            why = f"is one too many: {len(takers)} machines already share {cut.in_words}"
        log_warning(
            "slow-machine",
            "machine %d %s. They take all samples, and rounds do not wait for it. You may stop it",
            each, why,
        )  # fmt: skip
