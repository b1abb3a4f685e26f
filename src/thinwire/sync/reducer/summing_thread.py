"""Sums a member's shards as they arrive, while its CPU is busy with a backward pass.

A *shard* is the part of a gradient bucket that one member sums for all; see reduction.py. Without
this thread, a sum would wait for the next gradient hook, and the last sums would all leave at the
end of the step. A GPU needs no thread, since its backward pass only queues kernels.
"""

from __future__ import annotations

from threading import Event, RLock

import torch

from thinwire.base.log import LOG
from thinwire.base.own_time import OWN_TIME
from thinwire.base.system import REAL, Thread
from thinwire.sync.reducer.reduction import Reduction


class SummingThread:
    """Advances a reduction between `begin` and `end`, each time that it is woken.

    In that time, other threads must hold `lock` to use the reduction or its mailbox.
    """

    def __init__(self, lock: RLock) -> None:
        self._lock = lock
        self._arrival = Event()
        self._reduction: Reduction | None = None
        self._thread: Thread | None = None
        self._is_closed = False

    def begin(self, reduction: Reduction) -> None:
        """Lets the thread advance a reduction until `end`. Its gradients must be on the CPU."""
        self._reduction = reduction
        self._thread = self._thread or REAL.start_thread(self._run, "thinwire-sum")

    def wake(self) -> None:
        """Tells the thread that a shard has arrived. Any thread may call this."""
        if self._reduction is not None:
            self._arrival.set()

    def end(self) -> None:
        """Returns once the thread no longer uses the reduction."""
        if self._reduction is not None:
            with OWN_TIME, self._lock:
                self._reduction = None

    def close(self) -> None:
        """Ends the thread."""
        self.end()
        self._is_closed = True
        self._arrival.set()

    def _run(self) -> None:
        # This gives the thread the script's number of threads, on which a product's bits depend.
        torch.get_num_threads()
        while not self._is_closed:
            self._arrival.wait()
            self._arrival.clear()
            with self._lock:
                self._advance()

    def _advance(self) -> None:
        try:
            if self._reduction is not None:
                self._reduction.advance()
        except Exception as error:
            # The training thread repeats the work, and so raises the error to the script.
            LOG.debug("a shard could not be summed on its arrival: %s", error)
            self._reduction = None
