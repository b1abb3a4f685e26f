"""Decides whether the ranks run a final round when the script ends.

Under DDP a rank exits without waiting for the others: it may have failed, or rank 0 may evaluate
for an hour. A rank that began a round would then hang. So the ranks first rendezvous in the store,
with a timeout. The first decision that is written there binds all ranks. While it waits, a rank
takes part in the rounds of the ranks that are still training; see in_step.py.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from thinwire.base.ending import has_failed
from thinwire.base.private_apis.torch import is_known, store_of
from thinwire.script.in_step import POLL_INTERVAL, DeadlockGuard
from thinwire.script.rounds import ScriptRounds

DESTROY_TIMEOUT = 30.0
"""Seconds that a rank waits in `destroy_process_group()` for the others, to run a final round."""
EXIT_TIMEOUT = 5.0
"""The same timeout at exit. It is short because DDP would not wait at all, and a rank that exits
may have failed."""


def can_run_final_round(running: Sequence[ScriptRounds], timeout: float) -> bool:
    """Returns whether to call `finish()`. All ranks that arrive in time get the same answer.

    Args:
        running: the rounds that are about to end. All of them have the same `peers`.
        timeout: seconds to wait for the other ranks.
    """
    failed = has_failed()
    group, name, guard = running[0].peers
    # The script may still save weights that it has evaluated or loaded, so those must not change.
    keeps_model = not failed and any(rounds.state_keeper.keeps_model() for rounds in running)
    needs_other_ranks = running[0].worker.members.fixed or running[0].worker.site.size > 1
    if not needs_other_ranks:
        return not (failed or keeps_model)
    if not is_known(group):
        return False
    store = store_of(group)
    key = f"thinwire/end/{name}"
    N = group.size()
    try:
        # A rank that exits in mid-training has probably failed, and must not keep the job alive.
        keeps_serving = keeps_model or timeout == DESTROY_TIMEOUT
        all_arrived = not failed and _wait_for_all(store, key, N, timeout, guard, keeps_serving)
        ready = all_arrived and not keeps_model and all(rounds.worker.ahead for rounds in running)
        return all_agree(store, key, N, ready, timeout)
    except RuntimeError:
        return False  # The rank that hosted the store has exited.


def can_publish_model(running: Sequence[ScriptRounds], timeout: float) -> bool:
    """Returns whether the ranks have an unpublished model, and all arrive in time to store it.

    Unlike a final round, that changes no weights. The arguments are as for `can_run_final_round`.
    """
    group, name, _ = running[0].peers
    if not any(rounds.state_keeper.has_unpublished_model() for rounds in running):
        return False
    if not is_known(group):
        return False
    try:
        return all_agree(store_of(group), f"thinwire/publish/{name}", group.size(), True, timeout)
    except RuntimeError:
        return False  # The rank that hosted the store has exited.


def _wait_for_all(
    store: Any, key: str, N: int, timeout: float, guard: DeadlockGuard | None, keeps_serving: bool
) -> bool:
    """Returns whether all N ranks reach the script's end before the timeout.

    Meanwhile this rank takes part in one round of the other ranks, or in all their rounds if
    `keeps_serving` is true. Each such round restarts the timeout.
    """
    if guard is None:
        return True
    guard.collective_begins()
    if keeps_serving:
        # The ranks that still train need time to reach their next round.
        timeout = max(timeout, 3 * guard.max_round_interval)
    arrived = store.add(f"{key}/came", 1)
    start = time.monotonic()
    takes_part = True
    while arrived < N:
        if takes_part and guard.take_part_if_awaited():
            start = time.monotonic()
            takes_part = keeps_serving
        waited = time.monotonic() - start
        if waited > timeout or store.check([key]):
            return False
        time.sleep(min(1.0, POLL_INTERVAL + waited / 8))
        arrived = store.add(f"{key}/came", 0)
    return True


def all_agree(store: Any, key: str, N: int, ready: bool, timeout: float) -> bool:
    """Returns whether all N ranks arrive within `timeout` seconds and are `ready`.

    All ranks get the same answer, because only the first decision is stored.
    """
    deadline = time.monotonic() + timeout
    decision = "no"
    if ready and store.add(f"{key}/able", 1) == N:
        decision = "yes"
    elif ready:
        while time.monotonic() < deadline and not store.check([key]):
            time.sleep(POLL_INTERVAL)
    return bool(store.compare_set(key, "", decision) == b"yes")
