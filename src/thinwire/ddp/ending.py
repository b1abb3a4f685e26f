"""Decides whether the ranks of a script that has ended run a last round.

Under DDP a rank ends without the others: it may have failed, or rank 0 may evaluate for an hour. A
rank that began a round would then wait for ever. So the ranks first meet in the store, for a
limited time. The first verdict that is written there holds for all.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from typing import Any

from thinwire.ddp.rounds import Rounds
from thinwire.internals.torch import is_known, store_of

GLANCE = 0.02
"""Seconds between two reads of the store."""


def all_can_finish(running: Sequence[Rounds], group: Any, name: str, patience: float) -> bool:
    """Returns whether to call `finish()`; the same on all ranks that come in time.

    Args:
        running: the rounds of one wrapper.
        group: its process group.
        name: tells the wrapper from all others in the store.
        patience: seconds to wait for the other ranks.
    """
    failed = has_failed()
    if not running or not running[0].worker.members.fixed:
        return bool(running) and not failed
    if not is_known(group):
        return False
    # The script may yet save what it has scored or put into the model, so that must stay.
    able = not failed and all(r.worker.ahead and not r.is_settled for r in running)
    try:
        return _agree(store_of(group), f"thinwire/end/{name}", group.size(), able, patience)
    except RuntimeError:
        return False  # The rank that ran the store has ended.


def _agree(store: Any, key: str, N: int, able: bool, patience: float) -> bool:
    until = time.monotonic() + patience
    verdict = "no"
    if able and store.add(f"{key}/able", 1) == N:
        verdict = "yes"
    while able and verdict == "no" and time.monotonic() < until and not store.check([key]):
        time.sleep(GLANCE)
    return bool(store.compare_set(key, "", verdict) == b"yes")


def has_failed() -> bool:
    """Returns whether an error has ended the script, or is about to."""
    error = sys.exc_info()[1]
    if isinstance(error, SystemExit):
        return bool(error.code)
    return error is not None or hasattr(sys, "last_value")
