"""The wait of a new run for the number of machines that its user has asked for."""

from __future__ import annotations

from collections.abc import Sequence

from thinwire.base.log import LOG, routine
from thinwire.base.units import format_seconds
from thinwire.base.wait_log import BEGIN_WITHOUT, MAX_LINE_INTERVAL
from thinwire.coordination.membership.waits import FIRST_REMINDER
from thinwire.coordination.store.calls import REMINDER_INTERVAL
from thinwire.errors import ConfigError

ALL_MACHINES_TIMEOUT = 24 * 3600.0
"""The seconds after which the wait fails. A machine may spend a night in a scheduler's queue."""


class StartWait:
    """Logs how many machines are ready, and ends the wait if the rest never start.

    Args:
        machines: the number of machines that the first step needs.
        logs: whether this process logs the wait.
    """

    def __init__(self, machines: int, logs: bool = True) -> None:
        self._machines = machines
        self._logs = logs
        self._next_reminder = FIRST_REMINDER

    def check(self, waited: float, ready: int, missing_hosts: Sequence[int] = ()) -> None:
        """Logs a reminder if one is due after `waited` seconds, with `ready` machines present.

        `missing_hosts` are the other machines, if this one has started them.

        Raises:
            ConfigError: the wait has lasted for `ALL_MACHINES_TIMEOUT` seconds.
        """
        if waited > ALL_MACHINES_TIMEOUT:
            raise ConfigError(
                f"only {ready} of {self._machines} machines have started within "
                f"{format_seconds(ALL_MACHINES_TIMEOUT)}, so nothing was trained. Start all "
                "machines again, or ask for fewer"
            )
        if waited > self._next_reminder and self._logs:
            self._next_reminder = waited + min(max(waited, REMINDER_INTERVAL), MAX_LINE_INTERVAL)
            if missing_hosts:
                LOG.info(
                    "waiting for the script on machines %s to reach its first step; see "
                    "thinwire-logs. %s", list(missing_hosts), BEGIN_WITHOUT,
                )  # fmt: skip
            else:
                routine("waiting for all %d machines (%d ready)", self._machines, ready)
