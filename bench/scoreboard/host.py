"""Notices a virtual machine whose cores are lent to others, which slows two processes most."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import psutil

from thinwire.errors import ThinwireError

MAX_STOLEN = 0.1
"""The share of the wanted CPU time that a quiet host may withhold."""


def _stolen_and_wanted_seconds() -> tuple[float, float]:
    times = psutil.cpu_times()
    return times.steal, times.steal + times.user + times.nice + times.system


@contextmanager
def on_quiet_host(job: str) -> Iterator[None]:
    """Raises an error after a block for which the hypervisor has withheld too much CPU time."""
    stolen_before, wanted_before = _stolen_and_wanted_seconds()
    yield
    stolen, wanted = _stolen_and_wanted_seconds()
    share = (stolen - stolen_before) / max(wanted - wanted_before, 1.0)
    if share > MAX_STOLEN:
        raise ThinwireError(
            f"other virtual machines took {share:.0%} of the CPU time during the job {job}, so its "
            "figures are discarded. Run it again when `top` shows no steal time (st)"
        )
