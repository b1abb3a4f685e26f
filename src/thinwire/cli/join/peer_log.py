"""Logs the failures, stops and outlying losses that the other machines' heartbeats report."""

from __future__ import annotations

from collections.abc import Mapping

from thinwire.base.warning import log_warning
from thinwire.cli.join.experiment import FOLLOWS, REPLACES
from thinwire.cli.join.heartbeat import BY_REQUEST, Heartbeat, find_outliers, format_outlier_warning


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
            where = f"at step {heartbeat.step:,}" if heartbeat.step else "before its first step"
            reason = heartbeat.reason
            if heartbeat.state == "failed":
                event = f"has failed {where}: {reason}"
            elif heartbeat.state in ("stopping", "stopped"):
                event = f"was stopped {where}, {reason}"
            elif heartbeat.is_hung:
                reason = "hangs"
                event = f"seems to hang {where}"
            elif heartbeat.error != last_error:  # It failed and was restarted between two polls.
                reason = heartbeat.error
                event = f"has failed: {reason}"
            else:
                continue
            # The user has caused these stops: with `thinwire stop`, or with a changed command.
            is_known = reason in (BY_REQUEST, REPLACES, FOLLOWS)
            # A host's own output, which this terminal shows, has the cause of its failure.
            is_known |= bool(heartbeat.name) and heartbeat.state == "failed"
            is_new = reason != self._logged_reasons.get(machine)
            if is_new and not is_known and machine != self._machine:
                self._logged_reasons[machine] = reason
                advice = "The same command brings it back"
                if heartbeat.state == "failed" and not heartbeat.step:
                    advice = "Fix the error on that machine, and then start it again"
                if heartbeat.name:  # A host cannot be started by itself.
                    advice = "It returns with --restart, or when the command is run again"
                log_warning("machine-away", "machine %d %s. %s", machine, event, advice)

    def log_outliers(self, heartbeats: Mapping[int, Heartbeat]) -> None:
        """Logs the machines whose loss stays far from the others'."""
        for machine in find_outliers(heartbeats):
            if machine not in self._outliers:
                self._outliers.add(machine)
                log_warning("outlier-worker", "%s", format_outlier_warning(machine, heartbeats))
