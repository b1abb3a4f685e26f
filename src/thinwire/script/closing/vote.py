"""Lets the ranks of a process group agree that all of them run a closing round.

A *closing round* exchanges updates early, at the end of an epoch or of the training. A rank cannot
decide on one alone: its loader may be shorter than the others', or only it may save the model.
So the ranks vote in the group's store, under a KEY that names their current step:

    KEY/votes           each rank that votes adds 1
    KEY/veto            set by a rank that refuses the round
    KEY                 "yes" from the last voter, or "no" from one that gives up; the first counts
    thinwire/end/NAME   the decision on the final round, from a rank whose script ends (ending.py)
"""

from __future__ import annotations

import time
from contextlib import suppress

from thinwire.base.private_apis.torch import is_known, store_of
from thinwire.local_steps.runtime.runner import RoundRunner
from thinwire.script.in_step import POLL_INTERVAL, Peers

MIN_TIMEOUT = 10.0
"""Seconds for which a rank waits for the others, beyond the time by which they may be behind."""


class Vote:
    """Holds votes on closing rounds among the ranks of one optimizer.

    Args:
        peers: the ranks that vote. Their `guard` tells whether a rank waits in an ordinary round.
        optimizer: the optimizer's index among the optimizers of the ranks' DDP wrapper.
        runner: counts this rank's rounds (`begun`), and its steps since the last one (`local`).

    Attributes:
        failures: how many votes have ended without a round.
    """

    def __init__(self, peers: Peers, optimizer: int, runner: RoundRunner) -> None:
        self._peers = peers
        self._optimizer = optimizer
        self._runner = runner
        self._last_key = ""
        self._passed = 0
        self.failures = 0

    @property
    def _key(self) -> str:
        # A script that loads an earlier checkpoint comes to the same step again.
        step = f"{self._passed}.{self._runner.begun}.{self._runner.local}"
        return f"thinwire/closing/{self._peers.name}/{self._optimizer}/{step}"

    def is_open(self) -> bool:
        """Returns whether another rank has asked for a round at this step."""
        group = self._peers.group
        with suppress(RuntimeError):  # The rank that hosts the store may have exited.
            if self._key != self._last_key and is_known(group):
                return bool(store_of(group).check([f"{self._key}/votes"]))
        return False

    def cast_and_wait(self) -> bool:
        """Votes for a round, and blocks. Returns whether all ranks have voted for it in time."""
        group = self._peers.group
        key = self._key
        if key == self._last_key or not is_known(group):
            return False
        self._last_key = key
        with suppress(RuntimeError):
            store = store_of(group)
            is_last = store.add(f"{key}/votes", 1) == group.size()
            if not is_last:
                self._wait_for_decision(key)
            if store.compare_set(key, "", "yes" if is_last else "no") == b"yes":
                self._passed += 1
                return True
        self.failures += 1
        return False

    def veto(self) -> None:
        """Votes against a round at this step, so that no rank waits for this rank's vote."""
        self.failures += 1
        with suppress(RuntimeError):
            if is_known(self._peers.group):
                store_of(self._peers.group).set(f"{self._key}/veto", "")

    def _wait_for_decision(self, key: str) -> None:
        group, name, guard = self._peers
        runner = self._runner
        store = store_of(group)
        timeout = MIN_TIMEOUT + (0.0 if guard is None else 2 * guard.max_round_interval)
        timeout += runner.local * runner.pacer.step_seconds
        start = time.monotonic()
        while not store.check([key]):
            waited = time.monotonic() - start
            if waited > POLL_INTERVAL:
                if store.check([f"{key}/veto"]):
                    return
                peer_keeps_training = guard is not None and guard.is_awaited(
                    self._optimizer, runner.begun
                )
                if waited > timeout or peer_keeps_training or store.check([f"thinwire/end/{name}"]):
                    return
            time.sleep(min(1.0, waited / 8))
