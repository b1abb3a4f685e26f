"""Distributes an evaluation's batches over the machines, if that is faster.

The batches are handled in *windows* of `WINDOW` batches. Each machine evaluates its share of a
window, and then the machines exchange their results. script/libraries/trainer_evaluation.py calls
`results` for each window, and evaluates any batch whose result is missing itself.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from thinwire.base import tensor_file
from thinwire.base.system import REAL
from thinwire.coordination.membership.status import StatusTracker
from thinwire.coordination.plans.timer import StepTimes
from thinwire.script.join_mode.watch.content import tensors_of
from thinwire.sync.common.batches import checksum_of_data
from thinwire.sync.manager import Manager
from thinwire.sync.reducer.checksums import checksum_of_tensors
from thinwire.sync.shared_map import OtherTask, Task, own_items, swap_results

WINDOW = 16
"""The number of batches held at once. The machines wait for each other after each window."""
MAX_RESULT_BYTES = 1 << 24
"""The maximum size of one batch's result, since all results of a window are held in memory."""
SECONDS_PER_BYTE = 4e-9
"""The host's time to serialize, encrypt and deserialize one byte of a result."""
MAX_COST = 0.5
"""A result is sent only if sending takes at most this fraction of the time to compute it."""
MIN_TIMEOUT = 2.0


class SharedEvaluation:
    """Computes this machine's share of an evaluation, and exchanges results with other machines.

    Args:
        manager: this machine's `Manager`, which exchanges the results.
        name: identifies the evaluation. It is equal on machines that evaluate the same model.
        tracker: the status tracker, which is notified while this machine waits for the others.
        times: the step times, to which the seconds saved by sharing are added.
    """

    def __init__(
        self, manager: Manager, name: str, tracker: StatusTracker, times: StepTimes
    ) -> None:
        self._manager = manager
        self._name = name
        self._tracker = tracker
        self._times = times
        self._windows = 0
        self._batches = 0
        self._seconds = 0.0
        self._sends = True  # Until a result is not worth sending.
        self._has_others = True  # Until the other machines turn out to have another task.

    def results(self, batches: Sequence[Any], compute: Callable[[Any], Any]) -> dict[int, Any]:
        """Returns the results for some of a window's batches, keyed by batch index.

        Args:
            batches: the batches of the window.
            compute: evaluates one batch, and returns its result on the CPU.
        """
        if not self._has_others or self._manager.group is None:
            return {}
        self._windows += 1
        local_results: dict[int, Any] = {}
        sent: dict[int, Any] = {}
        local_indices = own_items(self._manager, len(batches), self._windows)
        for index in local_indices:
            if self._sends:
                checksum = _checksum(batches[index])
                local_results[index] = self._timed(compute, batches[index])
                self._sends = self._is_worth_sending(local_results[index], len(local_indices))
                if self._sends:
                    sent[index] = checksum, local_results[index]
        start_time = REAL.monotonic()
        received = self._swap(sent, len(batches))
        # A collator may draw random masks, and a script may give each machine different data.
        valid_results = {
            n: result for n, (digest, result) in received.items() if digest == _checksum(batches[n])
        }
        saved_seconds = len(valid_results.keys() - local_results.keys()) * self._seconds_per_batch
        self._times.shared += saved_seconds - (REAL.monotonic() - start_time)
        return valid_results | local_results

    @property
    def _seconds_per_batch(self) -> float:
        return self._seconds / max(1, self._batches)

    def _timed(self, compute: Callable[[Any], Any], batch: Any) -> Any:
        start_time = REAL.monotonic()
        result = compute(batch)
        self._seconds += REAL.monotonic() - start_time
        self._batches += 1
        return result

    def _is_worth_sending(self, result: Any, result_count: int) -> bool:
        size = sum(tensor.nbytes for tensor in tensors_of(result))
        link = self._manager.member.costs.link
        cost = link.latency / result_count + size * (link.per_byte + SECONDS_PER_BYTE)
        is_cheap = size <= MAX_RESULT_BYTES and cost <= MAX_COST * self._seconds_per_batch
        return is_cheap and tensor_file.is_plain(result)

    def _swap(self, sent: dict[int, Any], batches: int) -> dict[int, Any]:
        # Waiting any longer would cost more than computing the whole window here.
        timeout = max(MIN_TIMEOUT, batches * self._seconds_per_batch) if self._sends else 0.0
        task = Task(f"{self._name}, window {self._windows}", batches)
        self._tracker.wait_begins()
        try:
            return swap_results(self._manager, task, sent, timeout=timeout)
        except OtherTask:
            self._has_others = False
            return {}
        finally:
            self._tracker.wait_ends()


def _checksum(batch: Any) -> list[int]:
    return [checksum_of_data(batch), checksum_of_tensors(tensors_of(batch))]
