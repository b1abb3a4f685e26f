"""Decides whether the ranks of a script that has ended run a last round.

Under DDP a rank ends without the others: it may have failed, or rank 0 may evaluate for an hour. A
rank that began a round would then wait for ever. So the ranks first meet in the store, for a
limited time. The first verdict that is written there holds for all. Meanwhile a rank takes part
in the rounds of those that still train; see in_step.py.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from thinwire.base.ending import has_failed
from thinwire.internals.torch import is_known, store_of
from thinwire.script.in_step import GLANCE, InStep
from thinwire.script.rounds import ScriptRounds

AT_DESTROY, AT_EXIT = 30.0, 5.0
"""Seconds that a rank which has ended waits for the others to run a last round. DDP would not wait
at all, and a rank that exits may have failed."""


def all_can_finish(running: Sequence[ScriptRounds], patience: float) -> bool:
    """Returns whether to call `finish()`; the same on all ranks that come in time.

    Args:
        running: rounds that have the same `peers`.
        patience: seconds to wait for the other ranks.
    """
    failed, (group, name, in_step) = has_failed(), running[0].peers
    # The script may yet save what it has scored or put into the model, so that must stay.
    settled = not failed and any(rounds.state_keeper.keeps_model() for rounds in running)
    if not (running[0].worker.members.fixed or running[0].worker.site.size > 1):
        return not (failed or settled)
    if not is_known(group):
        return False
    store, key, N = store_of(group), f"thinwire/end/{name}", group.size()
    try:
        # A rank that exits amid its steps has probably failed, and must not keep the job alive.
        stays = settled or patience == AT_DESTROY
        came = not failed and _all_come(store, key, N, patience, in_step, stays)
        able = came and not settled and all(rounds.worker.ahead for rounds in running)
        return all_agree(store, key, N, able, patience)
    except RuntimeError:
        return False  # The rank that ran the store has ended.


def _all_come(
    store: Any, key: str, N: int, patience: float, in_step: InStep | None, stays: bool
) -> bool:
    """Returns whether all ranks end in time; takes part in one round, or in all if it `stays`."""
    if in_step is None:
        return True
    in_step.collective_begins()
    patience = max(patience, 3 * in_step.period * stays)
    came, began, takes_part = store.add(f"{key}/came", 1), time.monotonic(), True
    while came < N:
        if takes_part and in_step.take_part_if_awaited():
            began, takes_part = time.monotonic(), stays
        if (waited := time.monotonic() - began) > patience or store.check([key]):
            return False
        time.sleep(min(1.0, GLANCE + waited / 8))
        came = store.add(f"{key}/came", 0)
    return True


def all_agree(store: Any, key: str, N: int, able: bool, patience: float) -> bool:
    """Returns whether all N ranks come within so many seconds, and are `able`; the same on all."""
    until = time.monotonic() + patience
    verdict = "no"
    if able and store.add(f"{key}/able", 1) == N:
        verdict = "yes"
    while able and verdict == "no" and time.monotonic() < until and not store.check([key]):
        time.sleep(GLANCE)
    return bool(store.compare_set(key, "", verdict) == b"yes")
