"""Remote calls from a worker's first rank to its other ranks, since only the first uses the store.

    first rank      store ... call --- collective --- store ... call --- collective ... result
    other ranks     wait -----------^                 wait ----------^                wait -^

The first rank broadcasts a method's name and keyword arguments, and all ranks then run that method
together. So these names are part of what the ranks send to each other.

If the first rank fails between two calls, all ranks raise its error. An error inside a collective
is not forwarded: either every rank has raised it already, or the other ranks are not listening.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from weakref import ref

from thinwire.algorithm.exchange.consensus import Info
from thinwire.local_steps.worker.site import all_in_site, first_error
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.ranks import CommCoroutine


class RemoteCalls:
    """Makes a worker's other ranks call the methods that its first rank calls.

    Attributes:
        stages: the schedule that the run has chosen for H="auto", which is sent with every call.
            The worker's settings receive it only between rounds, because during an overlapped
            round its ranks would receive it at different steps.
    """

    def __init__(self, worker: Worker) -> None:
        # The reference is weak: a program may keep its group, and that must not keep the worker's
        # tensors alive.
        self._worker = ref(worker)
        self._in_collective = False
        self.stages: list[list[int]] | None = None

    @property
    def worker(self) -> Worker:
        """This rank's worker."""
        worker = self._worker()
        assert worker is not None
        return worker

    def run[R](self, coroutine: CommCoroutine[R]) -> R:
        """Runs a coroutine of this rank's worker."""
        return self.worker.run_coroutine(coroutine)

    def run_on_first_rank(self, function: Callable[[], Any], receivers: Sequence[object]) -> Any:
        """Calls `function` on the first rank, and returns its result on all ranks, as JSON.

        Args:
            function: runs on the first rank, while the other ranks serve its calls.
            receivers: the objects whose methods `function` may call. A method is looked up by its
                name, so no other receiver may have an attribute of that name.
        """
        worker = self.worker
        if worker.site.rank != 0:
            return self._serve_calls(receivers)
        self._in_collective = False
        try:
            result = function()
        except Exception as error:
            if not self._in_collective:
                # An empty message tells the other ranks that an error follows.
                _broadcast(worker, {})
                self.run(first_error(error, worker.site, worker.at_site))
            raise
        _broadcast(worker, {"result": [worker.present, result]})
        return result

    def _serve_calls(self, receivers: Sequence[object]) -> Any:
        """Executes the first rank's calls until it sends its result or its error."""
        worker = self.worker
        while True:
            # This blocks for as long as the first rank waits for the store.
            message = _broadcast(worker, {})
            if "order" not in message:
                break
            request = message["order"]
            worker.count_workers(request["present"])
            self.stages = request["stages"]
            method_name = request["call"]
            receiver = next(each for each in receivers if hasattr(each, method_name))
            getattr(receiver, method_name)(**request["given"])
        if "result" in message:
            present, result = message["result"]
            worker.count_workers(present)
            return result
        error = self.run(first_error(None, worker.site, worker.at_site))
        assert error is not None
        raise error

    @contextmanager
    def on_all_ranks(self, method: Callable[..., Any], **kwargs: Any) -> Iterator[None]:
        """Wraps the body of `method`; on the first rank, it makes the other ranks call it too."""
        worker = self.worker
        self._in_collective = True
        if worker.site.rank == 0:
            request = {
                "call": method.__name__,
                "given": kwargs,
                "present": worker.present,
                "stages": self.stages,
            }
            _broadcast(worker, {"order": request})
        yield
        # An error skips this line, which shows `run_on_first_rank` that it must not be forwarded.
        self._in_collective = False


def _broadcast(worker: Worker, message: Info) -> Info:
    """Returns the first rank's message on every rank of the worker."""
    if worker.site.size == 1:
        return message
    return worker.run_coroutine(all_in_site(message, worker.site, worker.at_site))[0]
