"""Applies the outcome of an exchange: the leader's orders, a review, and which members stay.

An *exchange* is one all-reduce, and a *frame* is the metadata that a member sends beside its
gradient. All members derive the same outcome from the same frames, so they need no further message.
A *review* chooses the next bit width and shares from the members' timings; see review.py. A *check*
compares their weights; see state/drift.py. A member that *stands by* leaves, and asks to be
admitted again later.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

from thinwire.base.warning import log_warning
from thinwire.coordination.membership.standby import NO_GAIN
from thinwire.coordination.store.calls import StoreCoroutine, now
from thinwire.errors import ConfigError
from thinwire.sync.group.group import Exchanged
from thinwire.sync.membership.candidate import CANNOT_SPLIT, Candidate, Freshness
from thinwire.sync.membership.meeting import Standing
from thinwire.sync.membership.member import Member
from thinwire.sync.membership.review import Measurements, Reviewer
from thinwire.sync.reducer.frames import Frames, Orders
from thinwire.sync.state.drift import drift_in
from thinwire.sync.state.repair import Repairs

MAX_BREAKS = 4
BREAK_SECONDS = 3600.0
"""A machine leaves the run if it needs a new state `MAX_BREAKS` times within `BREAK_SECONDS`."""
MISSED_STEP = (
    "it has missed a step that the others have taken. Its script has skipped optimizer.step() "
    "after the backward pass, or has run an extra backward pass. Decide from the loss whether to "
    "skip, and call backward() once per step; or take the steps yourself, with thinwire.connect"
)
CHECK_PRECISION = "Use the same precision on all machines, and run `thinwire doctor` on this one"


class ExchangeDecisions:
    """Applies each exchange's outcome. `Manager` calls `exchange_ends` unless `is_routine`."""

    def __init__(
        self, member: Member, candidate: Candidate, reviewer: Reviewer, repairs: Repairs
    ) -> None:
        self._member = member
        self._candidate = candidate
        self._reviewer = reviewer
        self._repairs = repairs
        self._reload_times: deque[float] = deque(maxlen=MAX_BREAKS)

    def follow(self, orders: Orders | None) -> None:
        """Carries out the leader's order to stop."""
        if orders is not None and orders.stop:
            self._member.setup.channel.halt()

    def is_routine(self, frames: Frames) -> bool:
        """Returns whether an exchange has nothing to decide, and if so completes it."""
        for header in frames.headers.values():
            if header.report or header.check or header.orders or header.is_newcomer:
                return False
        if frames.readings or frames.layout != self._member.guard.layout:
            return False
        if frames.missed_steps():
            return False
        self._repairs.exchange_ends(None, has_newcomers=False)
        return True

    def exchange_ends(
        self, exchanged: Exchanged, measurements: Measurements
    ) -> StoreCoroutine[None]:
        """Completes an exchange that is not routine; see `is_routine`.

        Raises:
            ConfigError: this machine keeps needing a new state.
        """
        member = self._member
        group = member.group
        assert group is not None
        frames = exchanged.frames
        headers = frames.headers
        too_slow: set[int] = set()
        if not frames.is_void:  # A void exchange has changed no gradient.
            self._reviewer.watch_harm(group, exchanged)
        if frames.reports:
            too_slow = self._reviewer.review(group, exchanged, measurements.workload())
        elif any(header.report for header in headers.values()):
            self._reviewer.request()  # A review needs the reports of all members.
        for header in headers.values():
            self.follow(header.orders)
        diverged = self._diverged_members(frames)
        staying = headers.keys() - too_slow - diverged.keys()
        dissolves = any(header.orders and header.orders.dissolves for header in headers.values())
        # Decide whom this machine waits for before its next step, and then whether it leaves.
        if member.machine in too_slow:
            retry = self._reviewer.retry(frames.reports, measurements.workload())
            reason = CANNOT_SPLIT if member.why_alone else NO_GAIN
            yield from self._candidate.stand_by(staying, reason, retry.cost, retry.seconds)
        elif member.machine in staying:
            member.expected = {*diverged, *(staying if dissolves else ())} - {member.machine}
        else:
            member.expected = staying
            self._candidate.freshness = Freshness.OUTDATED
        if member.machine not in staying or len(staying) < 2 or dissolves:
            # The optimizer step that follows this exchange still belongs to the group.
            member.steps_alone_from(member.setup.replica.position + 1)
            # Update the bid first, or the others would ask this machine for its state.
            yield from member.bid(
                Standing.ALONE if member.machine in staying else Standing.STANDS_BY
            )
            yield from member.leave_group()
        else:
            group.dismiss(headers.keys() - staying)
        if member.machine in diverged:
            yield from self._count_state_reload(diverged[member.machine])

    def _diverged_members(self, frames: Frames) -> Mapping[int, str]:
        """Returns the members that must ask for a new state, each with the reason."""
        checks = {m: header.check for m, header in frames.headers.items() if header.check}
        # In a void exchange, the weight checksums may belong to different optimizers.
        drift = None if frames.is_void else drift_in(checks)
        has_newcomers = any(header.is_newcomer for header in frames.headers.values())
        self._repairs.exchange_ends(drift, has_newcomers)
        if drift is not None and self._repairs.is_recurring(drift):
            self._member.stop_splitting(drift.fault)
        have_missed = dict.fromkeys(frames.missed_steps(), MISSED_STEP)
        diverged = have_missed or (drift.broken if drift else {})
        for machine, reason in diverged.items():
            log_warning("machines-differ", "machine %d gets a new state, since %s", machine, reason)
        return diverged

    def _count_state_reload(self, reason: str) -> StoreCoroutine[None]:
        times = self._reload_times
        times.append((yield from now()))
        if len(times) == MAX_BREAKS and times[-1] - times[0] < BREAK_SECONDS:
            yield from self._member.bidder.withdraw()
            raise ConfigError(
                f"this machine leaves the run, since it has needed a new state {MAX_BREAKS} times: "
                + (reason if reason == MISSED_STEP else f"{reason}. {CHECK_PRECISION}")
            )
