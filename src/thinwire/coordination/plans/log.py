"""Logs changes of the machines' shares, and of the machines that rounds wait for.

A machine's *share* is its weight in a `Plan`: its part of each step if steps are split, and
otherwise its relative number of whole steps, which it takes on its own *shard* of the data. A
*round* is the exchange in which the machines combine their updates after some local steps.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from thinwire.base.log import LOG, routine
from thinwire.base.warning import log_warning
from thinwire.coordination.plans.cut import Cut
from thinwire.coordination.plans.plan import FEWER, TRIAL, Plan
from thinwire.coordination.plans.ratio import MAX_SLOWDOWN, relative_times


def log_plan(before: Plan, plan: Plan, cut: Cut, machine: int) -> None:
    """Logs how `plan` differs from `before`, and warns of members that are left without a share.

    `cut` describes the items into which a step is split, and `machine` is this machine's number.
    """
    # `how` says why the plan was made. "alone": one machine trains without the others. FEWER: the
    # run has dropped machines to be faster. TRIAL: it drops them for a few steps, to find out.
    if plan.how in ("alone", FEWER) or machine not in plan.members:
        return
    active_machines = plan.active_machines
    if plan.how == TRIAL:
        LOG.info("timing a few steps that only machines %s compute", active_machines)
        return
    ratio = ":".join(str(plan.shares[member]) for member in plan.members)
    division = "split each step" if plan.splits_steps else "take steps"
    joined = sorted({*plan.members} - {*before.members})
    left = sorted({*before.active_machines} - {*plan.members})
    if joined or left:
        events = [f"machine {member} has joined" for member in joined]
        events += [f"machine {member} has left" for member in left]
        result = f"machines {', '.join(map(str, plan.members))} {division} in the ratio {ratio}"
        if len(active_machines) == 1:
            result = f"machine {active_machines[0]} takes whole steps"
        routine("%s, so %s", " and ".join(events), result)
    elif before.how == TRIAL:
        LOG.info("those steps were no faster, so all machines train on")
    elif plan.shares != before.shares:
        # Here `how` is the source of the speeds, such as "measured"; "typed" means `--speed`.
        source = "given" if plan.how == "typed" else plan.how or "assumed"
        routine(
            "based on their %s speeds, the machines %s in the ratio %s", source, division, ratio
        )
    new_or_once_active = {*joined, *before.active_machines}
    without_share = {*plan.members} - {*active_machines}
    for member in sorted(new_or_once_active & without_share):
        log_warning(
            "slow-machine", "machine %d %s. You may stop it", member, _why_no_share(plan, cut)
        )


def _why_no_share(plan: Plan, cut: Cut) -> str:
    """Returns the rest of a sentence that begins with "machine N"."""
    if not plan.splits_steps:
        return (
            f"is slow: according to --speed, a step takes over {MAX_SLOWDOWN} times as long as on "
            "the fastest. It would only hold up the others, so it takes no part, and gets their "
            "model at the end"
        )
    reason = "is slow: even with the smallest part of a step it would hold up the others"
    if cut.reason:  # There is a reason against splitting.
        return "stands by, since these steps cannot be split"
    if len(plan.active_machines) == cut.capacity:
        reason = f"is not needed: {len(plan.active_machines)} machines already share {cut.in_words}"
    return f"{reason}. The other machines take all samples, and do not wait for it"


def log_stragglers(before: Collection[int], now: Collection[int]) -> None:
    """Logs which machines with a shard the rounds stop waiting for, or wait for again."""
    for machine in sorted({*now} - {*before}):
        log_warning(
            "slow-machine",
            "machine %d is slow: a step takes over %d times as long as on the fastest. Until it is "
            "quicker, rounds do not wait for it, and some of its data is left out",
            machine, MAX_SLOWDOWN,
        )  # fmt: skip
    for machine in sorted({*before} - {*now}):
        LOG.info("machine %d is quicker again, so rounds wait for it", machine)


def log_wrong_ratio(plan: Plan, speeds: Sequence[float], speedup: float, why_fixed: str) -> None:
    """Logs the `--speed` values to use for a new run, since this run's plan cannot change.

    `speeds` are relative to the fastest machine, and a plan for them would be `speedup` times as
    fast. `why_fixed` is a sentence that says why the plan cannot change.
    """
    times = relative_times(plan.steps, speeds)
    flags = [f"--speed {s:.2g} on machine {m}" for m, s in enumerate(speeds) if 0 < s < 1]
    log_warning(
        "slow-machine",
        "machine %d is slow for its part of the steps, so the others wait, and the run takes "
        "%.2g times as long as it could. %s. For a new run, give %s",
        times.index(max(times)), speedup, why_fixed,
        f"{', '.join(flags)}, and none on the others" if flags else "--speed 1 on all machines",
    )  # fmt: skip
