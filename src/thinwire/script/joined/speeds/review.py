"""Compares a run's plan with the speeds that its rounds measure, and changes it or warns.

A verdict follows from the notes of one round alone, so all machines come to it in that round. For
that a note carries the evidence of earlier rounds, and the first place in the data that its
machine has not read.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from thinwire.base.warning import log_warning
from thinwire.bucket.calls import StoreCoroutine
from thinwire.bucket.metadata import RoundMetadata
from thinwire.script.joined.data.loaders import MachineData
from thinwire.script.joined.data.split import Plan, group_size
from thinwire.script.joined.speeds.first import remember, store_plans
from thinwire.script.joined.speeds.ratio import (
    Work,
    lag,
    seconds_for_data,
    speeds_of,
    steps_for,
)

GAIN, ROUNDS, LOST = 1.1, 4, 2000
"""Another ratio must be so many times faster, for so many rounds in a row, in which it would have
saved so many milliseconds."""
CLEAR, CLEARLY_LOST = 1.8, 300
"""If it is at least so many times faster, one round and so many milliseconds suffice."""
WARNS = 1.25
"""If the plan cannot change, the log warns from this gain on."""


class Strain(NamedTuple):
    """For how many rounds in a row another ratio would have been faster, and by how many ms."""

    rounds: int = 0
    lost: int = 0


class Verdict(NamedTuple):
    """What a round has shown.

    Args:
        strain: with this round.
        speeds: those of the machines.
        gain: how many times faster `steps` would be.
        steps: the ratio that suits the speeds; empty unless the evidence suffices.
    """

    strain: Strain = Strain()
    speeds: Sequence[float] = ()
    gain: float = 1.0
    steps: tuple[int, ...] = ()


def verdict_of(
    notes: Mapping[int, RoundMetadata], steps: Sequence[int], work: Work, H: int
) -> Verdict:
    """Returns what the notes of a round of H steps show of a ratio.

    Example:
        >>> notes = {0: RoundMetadata(seconds=0.1), 1: RoundMetadata(seconds=0.4)}
        >>> verdict_of(notes, (1, 1), Work([8, 8]), H=8).steps
        (4, 1)
    """
    seconds = [
        notes.get(m, RoundMetadata()).seconds if own else math.inf for m, own in enumerate(steps)
    ]
    if not min(seconds) > 0:
        return Verdict()
    before = max(Strain(*note.strain) for note in notes.values())
    speeds, is_sure = speeds_of(seconds), before.rounds + 1 >= ROUNDS
    better = steps_for(speeds, work)
    now, then = (max(lag(each, speeds)) for each in (steps, better))
    for_data = seconds_for_data(steps, speeds, work) / seconds_for_data(better, speeds, work)
    gain = max(now / then, for_data)
    if gain < GAIN:
        return Verdict(speeds=speeds)
    lost = 1e3 * min(seconds) * now * H * (1 - 1 / gain)
    strain = Strain(before.rounds + 1, before.lost + int(lost))
    is_enough = strain.lost >= CLEARLY_LOST if gain >= CLEAR else is_sure and strain.lost >= LOST
    if not is_sure:  # A machine that is left out stays out, so a slow start must not be enough.
        better = steps_for(speeds, work, leaves_out=False)
    return Verdict(strain, speeds, gain, better if is_enough and better != tuple(steps) else ())


def next_plan(last: Plan, steps: tuple[int, ...], unread: Sequence[int], work: Work) -> Plan:
    """Returns the plan that begins at the first possible place, from an epoch and a position on."""
    epoch, at = max(tuple(unread), (last.epoch, last.at))
    # Where a group of both plans ends, so that a stream which resumes later finds its groups.
    both = math.lcm(*(group_size(work.samples, each) for each in (last.steps, steps)))
    return Plan(steps, "measured", epoch, both * math.ceil(at / both))


class Review:
    """Acts on the verdicts of one optimizer's rounds, on a machine's first rank.

    Args:
        data: this process's, which has the plans.
        drive: runs a coroutine in the run's own folder.

    Attributes:
        strain: as of the last round.
    """

    def __init__(
        self, data: MachineData, drive: Callable[[StoreCoroutine[list[Plan]]], list[Plan]]
    ) -> None:
        self._data, self._drive, self.strain = data, drive, Strain()
        self._rounds, self._remembers_at = 0, math.inf

    def take(self, notes: Mapping[int, RoundMetadata], H: int, hindrance: str) -> list[Plan]:
        """Returns the run's plans after a round.

        Args:
            notes: of that round.
            H: its steps.
            hindrance: why this machine cannot change its plan, for the log; or "".
        """
        data, plans, self._rounds = self._data, self._data.plans, self._rounds + 1
        work, own = data.work(), notes.get(data.machine, RoundMetadata())
        if any(note.plan != len(plans) - 1 for note in notes.values()):
            self.strain = Strain()
            return self._drive(store_plans(plans, work))  # A new listener may lack the last one.
        verdict = verdict_of(notes, plans[-1].steps, work, H)
        self.strain = verdict.strain
        if verdict.steps:
            self._remembers_at = min(self._remembers_at, self._rounds)
        changes = verdict.steps and all(note.unread for note in notes.values())
        if own.seconds and (changes or self._rounds >= self._remembers_at):
            self._remembers_at = 2 * self._rounds
            remember(own.seconds)
        if changes:
            unread = max(note.unread for note in notes.values())
            new = next_plan(plans[-1], verdict.steps, unread, work)
            return self._drive(store_plans([*plans, new], work))
        if verdict.steps and verdict.gain >= WARNS and verdict.strain.rounds >= ROUNDS:
            self._warn(verdict, hindrance or "Another machine's script holds the plan")
        return plans

    def _warn(self, verdict: Verdict, hindrance: str) -> None:
        data, speeds = self._data, verdict.speeds
        if data.has_named_speeds:
            return
        data.has_named_speeds, lags = True, lag(data.plans[-1].steps, speeds)
        typed = [f"--speed {s:.2g} on machine {m}" for m, s in enumerate(speeds) if 0 < s < 1]
        log_warning(
            "slow-machine",
            "machine %d is slow for its part of the steps, so the others wait, and the run takes "
            "%.2g times as long as it could. %s. For a new run, give %s",
            lags.index(max(lags)), verdict.gain, hindrance,
            f"{', '.join(typed)}, and none on the others" if typed else "--speed 1 on all machines",
        )  # fmt: skip
