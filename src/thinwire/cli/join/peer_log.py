"""Finds and logs the failures, stops and outlying losses in the machines' heartbeats."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from thinwire.base.warning import log_warning
from thinwire.cli.join.experiment import REASON_TO_FOLLOW, REASON_TO_REPLACE
from thinwire.cli.join.heartbeat import BY_REQUEST, RECENT, Heartbeat

OUTLIER_FACTOR = 1.3
"""A machine's recent losses are far from another's if they are all higher by this factor."""


class _Stop(NamedTuple):
    """Why a machine does not train, and the words for the log. Each reason is logged once."""

    reason: str
    text: str


class PeerLog:
    """Logs each event of the run's machines once. `machine` is this machine's number."""

    def __init__(self, machine: int) -> None:
        self._machine = machine
        self._logged_reasons: dict[int, str] = {}
        self._last_errors: dict[int, str] = {}
        self._outliers: set[int] = set()

    def log_stops(self, heartbeats: Mapping[int, Heartbeat]) -> None:
        """Logs the machines that have failed or were stopped."""
        for machine, heartbeat in heartbeats.items():
            last_error = self._last_errors.get(machine, heartbeat.error)
            self._last_errors[machine] = heartbeat.error
            if heartbeat.takes_part and heartbeat.state == "training" and not heartbeat.is_hung:
                self._logged_reasons.pop(machine, None)  # It is back, so a repeat is logged again.
            stop = _stop_of(heartbeat, last_error)
            if stop is None or machine == self._machine or _is_known_to_user(stop, heartbeat):
                continue
            if stop.reason != self._logged_reasons.get(machine):
                self._logged_reasons[machine] = stop.reason
                advice = _advice_for(heartbeat)
                log_warning("machine-away", "machine %d %s. %s", machine, stop.text, advice)

    def log_outliers(self, heartbeats: Mapping[int, Heartbeat]) -> None:
        """Logs the machines whose loss stays far from the others'."""
        for machine in find_outliers(heartbeats):
            if machine not in self._outliers:
                self._outliers.add(machine)
                log_warning("outlier-worker", "%s", format_outlier_warning(machine, heartbeats))


def _stop_of(heartbeat: Heartbeat, last_error: str) -> _Stop | None:
    """Returns what has stopped a machine, given the error in its previous heartbeat."""
    where = f"at step {heartbeat.step:,}" if heartbeat.step else "before its first step"
    if heartbeat.state == "failed":
        return _Stop(heartbeat.reason, f"has failed {where}: {heartbeat.reason}")
    if heartbeat.state in ("stopping", "stopped"):
        return _Stop(heartbeat.reason, f"was stopped {where}, {heartbeat.reason}")
    if heartbeat.is_hung:
        return _Stop("hangs", f"seems to hang {where}")
    if heartbeat.error != last_error:  # It failed and was restarted between two polls.
        return _Stop(heartbeat.error, f"has failed: {heartbeat.error}")
    return None


def _is_known_to_user(stop: _Stop, heartbeat: Heartbeat) -> bool:
    # The user has caused these stops: with `thinwire stop`, or with a changed command.
    if stop.reason in (BY_REQUEST, REASON_TO_REPLACE, REASON_TO_FOLLOW):
        return True
    # This terminal shows the output of such a machine, which has the cause of its failure.
    return _was_started_over_ssh(heartbeat) and heartbeat.state == "failed"


def _advice_for(heartbeat: Heartbeat) -> str:
    if _was_started_over_ssh(heartbeat):  # It cannot be started by itself.
        return "It returns with --restart, or when the command is run again"
    if heartbeat.state == "failed" and not heartbeat.step:
        return "Fix the error on that machine, and then start it again"
    return "The same command brings it back"


def _was_started_over_ssh(heartbeat: Heartbeat) -> bool:
    return bool(heartbeat.name)  # Only `--hosts` names its machines.


def find_outliers(heartbeats: Mapping[int, Heartbeat]) -> list[int]:
    """Returns the machines whose loss stays far from the losses of most other machines.

    With only two machines, the machine with the higher loss is the outlier.
    """
    states = {heartbeat.state for heartbeat in heartbeats.values()}
    state = "training" if "training" in states else "finished"
    losses = {
        machine: heartbeat.losses
        for machine, heartbeat in heartbeats.items()
        # A machine without a share of the samples only has losses from an earlier model.
        if heartbeat.state == state and len(heartbeat.losses) >= RECENT and heartbeat.share != 0
    }

    def is_above(high: Sequence[float], low: Sequence[float]) -> bool:
        gap = min(high) - max(low)
        noise = max(low) - min(low)
        return gap > max((OUTLIER_FACTOR - 1) * abs(max(low)), noise)

    def is_far(machine: int) -> bool:
        machine_losses = losses[machine]
        peer_losses = [values for m, values in losses.items() if m != machine]
        above = sum(is_above(machine_losses, peer) for peer in peer_losses)
        below = sum(is_above(peer, machine_losses) for peer in peer_losses)
        is_above_most = 2 * above > len(peer_losses)
        is_below_all = len(peer_losses) > 1 and below == len(peer_losses)
        return is_above_most or is_below_all

    return [machine for machine in sorted(losses) if is_far(machine)]


def format_outlier_warning(machine: int, heartbeats: Mapping[int, Heartbeat]) -> str:
    """Returns the warning text for a machine that `find_outliers` has found."""
    outlier = heartbeats[machine]
    peer_losses = sorted(
        peer.losses[-1]
        for m, peer in heartbeats.items()
        if m != machine and peer.state == outlier.state and peer.losses
    )
    return (
        f"the loss of machine {machine} stays far from the others': {outlier.losses[-1]:.4g} "
        f"against {peer_losses[len(peer_losses) // 2]:.4g}. Check its data, its labels and its "
        "command"
    )
