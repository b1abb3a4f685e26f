"""How workers of a bucket end with one model, after their programs have loaded weights.

    ends/130.0/2           a checksum of the weights of worker 2, which ends after 130 rounds
    ends/130.0/list        who ends together, with these checksums; created once
    ends/130.0/2.weights   its weights; written only if the checksums differ

If the same workers end again after the same round, they meet in `ends/130.1`.
"""

from __future__ import annotations

import json
from contextlib import suppress

from torch import Tensor

from thinwire.base import host
from thinwire.base.backoff import doubling
from thinwire.base.warning import log_warning
from thinwire.bucket.calls import MIN_POLL, Create, Get, Names, Pause, StoreCoroutine, get
from thinwire.bucket.layout import RoundManifest
from thinwire.bucket.membership import Expected, read_membership
from thinwire.bucket.whole_model import WholeModel
from thinwire.errors import FrameError
from thinwire.exchange.consensus import digest
from thinwire.exchange.outcome import divisor
from thinwire.runtime.catch_up import StateTransfer

Sums = dict[int, str]


class Ending:
    """One worker's part in such ends.

    Args:
        rank: the worker's.
        run: the fingerprint of its run.
        wait: seconds for which it waits for the checksums of the others.
        patience: seconds for which it waits for their weights.
        closes: whether it may write lists.
    """

    def __init__(self, rank: int, run: int, wait: float, patience: float, closes: bool) -> None:
        self._rank, self._run, self._closes = rank, run, closes
        self._wait, self._patience = wait, patience
        self._ended: tuple[int, str] | None = None

    def with_loaded(
        self, whole: WholeModel, last: RoundManifest | None, N: int, coming: Expected
    ) -> StoreCoroutine[None]:
        """Puts the mean of the workers that end now into the model, or warns that it cannot."""
        round, own = whole.worker.round, whole.model()
        checksum = digest(own)
        if self._ended == (round, checksum):
            return
        expected = set(last.ranks if last else range(N))
        folder, sums = yield from self._meet(round, checksum, expected, last, coming)
        apart = expected - sums.keys()
        if sums.get(self._rank) != checksum:
            # It came too late for the list.
            apart |= {rank for rank, other in sums.items() if other != checksum}
        elif len(set(sums.values())) > 1:
            mean, missing = yield from self._mean(folder, sums, own)
            apart |= missing
            if not missing:
                whole.write_model(mean)
                checksum = digest(whole.model())
        self._ended = (round, checksum)
        if apart := apart - {self._rank}:
            log_warning(
                "different-weights",
                "rank %d ends after round %d with the weights that its program has loaded, and "
                "ranks %s may end with other weights: they loaded none, or did not call finish() "
                "after that round within %g s. Load the same checkpoint on all workers",
                self._rank, round, sorted(apart), self._wait,
            )  # fmt: skip

    def without_loaded(self, round: int) -> StoreCoroutine[None]:
        """Warns if others have ended with loaded weights, after this round or the one before."""
        if self._ended is not None:
            return
        ended = {name.partition(".")[0] for name in (yield Names("ends"))}
        if ended & {str(round), str(round - 1)}:
            self._ended = (round, "")
            log_warning(
                "different-weights",
                "rank %d ends with the run's model, but other workers have ended with other "
                "weights, which their programs loaded. Load the same checkpoint on all workers",
                self._rank,
            )

    def _meet(
        self,
        round: int,
        checksum: str,
        expected: set[int],
        last: RoundManifest | None,
        coming: Expected,
    ) -> StoreCoroutine[tuple[str, Sums]]:
        """Returns the folder of this end, and the checksums of the workers on its list."""
        turn = 0
        while self._rank in (listed := (yield from _listed(folder := f"ends/{round}.{turn}"))):
            turn += 1
        if not listed:
            yield Create(f"{folder}/{self._rank}", checksum.encode())
        began, pauses = (yield Pause(0)), doubling(MIN_POLL, min(1.0, self._wait / 4))
        sums = {self._rank: checksum}
        while not listed:
            roll = yield from read_membership(round, last)
            # A worker that has posted an update trains on, or ends without loaded weights.
            awaited = coming((expected | roll.here) - roll.left, roll, 0.0) - roll.posted
            silent = sorted((expected | roll.here) - sums.keys())
            got = yield Get(tuple(f"{folder}/{rank}" for rank in silent))
            sums |= {
                r: text.decode(errors="replace")
                for r, text in zip(silent, got, strict=True)
                if text
            }
            waited = (yield Pause(0)) - began
            due = self._closes and (awaited <= sums.keys() or waited >= self._wait)
            if due and (yield Create(f"{folder}/list", json.dumps(sums).encode())):
                return folder, sums
            if not (listed := (yield from _listed(folder))):
                if waited >= 2 * self._wait:
                    break
                yield Pause(next(pauses))
        return folder, listed

    def _mean(
        self, folder: str, sums: Sums, own: Tensor
    ) -> StoreCoroutine[tuple[Tensor, set[int]]]:
        """Returns the mean of the listed weights, summed in rank order; and whose did not come."""
        like = StateTransfer({}, own, {}, host.zeros(0))
        yield Create(f"{folder}/{self._rank}.weights", like.seal(self._run, self._rank))
        total, began, warned = host.zeros(len(own)), (yield Pause(0)), False
        # The others take about as long to write theirs, but may have slower lines.
        for rank in sorted(sums):
            weights, pauses = (own if rank == self._rank else None), doubling(MIN_POLL, 1.0)
            while weights is None:
                with suppress(FrameError):
                    frame = yield from get(f"{folder}/{rank}.weights")
                    weights = like.unseal(frame or b"", self._run, rank).anchor[:]
                    break
                waited = (yield Pause(next(pauses))) - began
                if waited > min(self._patience, 10 * self._wait):
                    return own, sums.keys() - {self._rank}
                if waited > self._wait / 2 and not warned:
                    warned = True
                    log_warning(
                        "waiting",
                        "rank %d: finish() waits for the weights of rank %d",
                        self._rank,
                        rank,
                    )
            total += weights
        return total.div_(divisor(len(sums), total)), set()


def _listed(folder: str) -> StoreCoroutine[Sums]:
    """Returns the checksums on an end's list, by rank; none while there is no whole list."""
    text = yield from get(f"{folder}/list")
    try:
        return {int(rank): checksum for rank, checksum in json.loads(text or b"").items()}
    except ValueError:
        return {}
