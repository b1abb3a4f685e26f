"""How the workers of a bucket finish with one model, after their programs have loaded weights.

Workers that call `finish()` after the same round meet in a folder of the store. They compare
checksums there, and average their weights only if these differ.

    ends/130.0/2           a checksum of the weights of worker 2, which finishes after 130 rounds
    ends/130.0/list        the manifest: who finishes together, with their checksums; created once
    ends/130.0/2.weights   the weights of worker 2; written only if the checksums differ

If the same workers finish again after the same round, they meet in `ends/130.1`.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress

from torch import Tensor

from thinwire.algorithm.exchange.consensus import digest
from thinwire.algorithm.exchange.outcome import divisor
from thinwire.base import host
from thinwire.base.backoff import doubling
from thinwire.base.warning import log_warning
from thinwire.coordination.store.calls import (
    MIN_POLL,
    Create,
    Get,
    Names,
    Pause,
    StoreCoroutine,
    get,
)
from thinwire.coordination.store.layout import RoundManifest
from thinwire.errors import FrameError
from thinwire.local_steps.runtime.catch_up import StateTransfer
from thinwire.local_steps.store_rounds.membership import Expected, read_membership
from thinwire.local_steps.store_rounds.whole_model import WholeModel

Checksums = dict[int, str]
"""The checksum of each worker's weights, by rank."""


class FinalAveraging:
    """One worker's side of the final averaging of loaded weights.

    Args:
        rank: the worker's rank.
        run: the fingerprint of its run.
        wait: the timeout for the other workers' checksums, in seconds.
        timeout: the timeout for their weights, in seconds. At most ten times `wait` is used.
        writes_manifests: whether this worker may write manifests.
    """

    def __init__(
        self, rank: int, run: int, wait: float, timeout: float, writes_manifests: bool
    ) -> None:
        self._rank = rank
        self._run = run
        self._wait = wait
        self._timeout = timeout
        self._writes_manifests = writes_manifests
        # The round after which this worker last finished, and the checksum of its weights then.
        self._last_finish: tuple[int, str] | None = None

    def average_loaded_weights(
        self,
        whole: WholeModel,
        last: RoundManifest | None,
        N: int,
        select_awaited: Expected,
        is_transferring: Callable[[int], bool],
    ) -> StoreCoroutine[None]:
        """Writes the mean of the workers that finish now into the model, or warns if it cannot."""
        round = whole.worker.round
        weights = whole.model()
        checksum = digest(weights)
        if self._last_finish == (round, checksum):
            return
        expected = set(last.ranks if last else range(N))
        folder, checksums = yield from self._rendezvous(
            round, checksum, expected, last, select_awaited
        )
        may_differ = expected - checksums.keys()
        if checksums.get(self._rank) != checksum:
            # This worker arrived after the manifest was written.
            may_differ |= {rank for rank, other in checksums.items() if other != checksum}
        elif len(set(checksums.values())) > 1:
            mean, missing = yield from self._average(folder, checksums, weights, is_transferring)
            may_differ |= missing
            if not missing:
                whole.write_model(mean)
                checksum = digest(whole.model())
        self._last_finish = (round, checksum)
        may_differ.discard(self._rank)
        if may_differ:
            log_warning(
                "different-weights",
                "rank %d ends after round %d with the weights that its program has loaded, and "
                "ranks %s may end with other weights: they loaded none, or did not finish "
                "after that round within %g s. Load the same checkpoint on all workers",
                self._rank, round, sorted(may_differ), self._wait,
            )  # fmt: skip

    def warn_if_others_loaded(self, round: int) -> StoreCoroutine[None]:
        """Warns if other workers finished with loaded weights, after this round or the previous."""
        if self._last_finish is not None:
            return
        folders = yield Names("ends")
        final_rounds = {name.partition(".")[0] for name in folders}
        if final_rounds & {str(round), str(round - 1)}:
            self._last_finish = (round, "")
            log_warning(
                "different-weights",
                "rank %d ends with the run's model, but other workers have ended with other "
                "weights, which their programs loaded. Load the same checkpoint on all workers",
                self._rank,
            )

    def _rendezvous(
        self,
        round: int,
        checksum: str,
        expected: set[int],
        last: RoundManifest | None,
        select_awaited: Expected,
    ) -> StoreCoroutine[tuple[str, Checksums]]:
        """Returns the folder in which the workers meet, and the checksums in its manifest.

        There are no checksums if no manifest has appeared after twice `wait` seconds.
        """
        # Skip the folders in which this worker has already finished after this round.
        number = 0
        while True:
            folder = f"ends/{round}.{number}"
            manifest = yield from _read_manifest(folder)
            if self._rank not in manifest:
                break
            number += 1
        if not manifest:
            yield Create(f"{folder}/{self._rank}", checksum.encode())
        start = yield Pause(0)
        backoff = doubling(MIN_POLL, min(1.0, self._wait / 4))
        checksums = {self._rank: checksum}
        while not manifest:
            membership = yield from read_membership(round, last)
            members = expected | membership.arrived
            awaited = select_awaited(members - membership.left, membership, 0.0)
            # A worker that has uploaded an update keeps training, or ends without loaded weights.
            awaited = awaited - membership.posted
            missing = sorted(members - checksums.keys())
            contents = yield Get(tuple(f"{folder}/{rank}" for rank in missing))
            for rank, content in zip(missing, contents, strict=True):
                if content:
                    checksums[rank] = content.decode(errors="replace")
            waited = (yield Pause(0)) - start
            all_arrived = awaited <= checksums.keys()
            if self._writes_manifests and (all_arrived or waited >= self._wait):
                created = yield Create(f"{folder}/list", json.dumps(checksums).encode())
                if created:
                    return folder, checksums
            manifest = yield from _read_manifest(folder)
            if not manifest:
                if waited >= 2 * self._wait:
                    break
                yield Pause(next(backoff))
        return folder, manifest

    def _average(
        self,
        folder: str,
        checksums: Checksums,
        local_weights: Tensor,
        is_transferring: Callable[[int], bool],
    ) -> StoreCoroutine[tuple[Tensor, set[int]]]:
        """Averages the weights of the workers in the manifest, summing in rank order.

        Returns:
            The mean and an empty set; after a timeout, `local_weights` and all other ranks.
        """
        transfer = StateTransfer({}, local_weights, {}, host.zeros(0))
        yield Create(f"{folder}/{self._rank}.weights", transfer.seal(self._run, self._rank))
        total = host.zeros(len(local_weights))
        # The timeout starts only now, since the others need about as long for their uploads. It is
        # generous, since their links may be slower.
        start = yield Pause(0)
        warned = False
        for rank in sorted(checksums):
            weights = local_weights if rank == self._rank else None
            backoff = doubling(MIN_POLL, 1.0)
            while weights is None:
                with suppress(FrameError):
                    frame = yield from get(f"{folder}/{rank}.weights")
                    weights = transfer.unseal(frame or b"", self._run, rank).anchor[:]
                    break
                if is_transferring(rank):
                    start = yield Pause(0)
                waited = (yield Pause(next(backoff))) - start
                if waited > min(self._timeout, 10 * self._wait):
                    return local_weights, checksums.keys() - {self._rank}
                if waited > self._wait / 2 and not warned:
                    warned = True
                    log_warning(
                        "waiting",
                        "rank %d: the end of training waits for the weights of rank %d",
                        self._rank,
                        rank,
                    )
            total += weights
            start = yield Pause(0)  # A download is no wait.
        return total.div_(divisor(len(checksums), total)), set()


def _read_manifest(folder: str) -> StoreCoroutine[Checksums]:
    """Returns the checksums in a folder's manifest; empty while it is missing or incomplete."""
    content = yield from get(f"{folder}/list")
    try:
        return {int(rank): checksum for rank, checksum in json.loads(content or b"").items()}
    except ValueError:
        return {}
