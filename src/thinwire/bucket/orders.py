"""How the first rank of a worker directs the others, since it alone talks to the store.

    first rank      store ... order --- work of all --- store ... order --- work of all ... end
    other ranks     wait ------------^                   wait -----------^                wait -^

If the first rank fails between two orders, all ranks raise its error. An error amid the work of all
is not passed on: either each rank has raised it, or the others are not listening.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar
from weakref import ref

from thinwire.exchange.consensus import Info
from thinwire.replica.site import all_in_site, first_error
from thinwire.replica.worker import Worker
from thinwire.transport import CommCoroutine

R = TypeVar("R")


class Orders:
    """Makes a worker's other ranks call the methods that its first rank calls.

    Attributes:
        stages: the schedule that the run has chosen for H="auto"; each order carries it. The
            worker's settings get it only between rounds: during a late round, its ranks would get
            it at different steps.
    """

    def __init__(self, worker: Worker) -> None:
        # A program may keep its group, which must not keep the worker's state.
        self._worker, self._interrupted = ref(worker), False
        self.stages: list[list[int]] | None = None

    @property
    def worker(self) -> Worker:
        """This rank's worker."""
        worker = self._worker()
        assert worker is not None
        return worker

    def run(self, coroutine: CommCoroutine[R]) -> R:
        """Runs a coroutine of this rank's worker."""
        return self.worker.run_coroutine(coroutine)

    def lead(self, act: Callable[[], Any], receivers: Sequence[object]) -> Any:
        """Returns on all ranks what `act` returns on the first, as JSON.

        Args:
            act: runs on the first rank.
            receivers: the objects whose methods `act` may call; no two have such a method's name.
        """
        worker = self.worker
        if worker.site.rank:
            return self._obey(receivers)
        self._interrupted = False
        try:
            result = act()
        except Exception as error:
            if not self._interrupted:
                _from_first(worker, {})
                self.run(first_error(error, worker.site, worker.at_site))
            raise
        _from_first(worker, {"result": [worker.present, result]})
        return result

    def _obey(self, receivers: Sequence[object]) -> Any:
        """Carries out the first rank's orders until it sends its result or its error."""
        worker = self.worker
        # This waits for as long as the first rank waits for the store.
        while "order" in (message := _from_first(worker, {})):
            order = message["order"]
            worker.count_workers(order["present"])
            self.stages = order["stages"]
            receiver = next(each for each in receivers if hasattr(each, order["call"]))
            getattr(receiver, order["call"])(**order["given"])
        if "result" in message:
            present, result = message["result"]
            worker.count_workers(present)
            return result
        error = self.run(first_error(None, worker.site, worker.at_site))
        assert error is not None
        raise error

    @contextmanager
    def for_all(self, method: Callable[..., Any], **given: Any) -> Iterator[None]:
        """Encloses the body of a method; on the first rank, it has the others call that method."""
        worker, self._interrupted = self.worker, True
        if worker.site.rank == 0:
            known = {"present": worker.present, "stages": self.stages}
            _from_first(worker, {"order": {"call": method.__name__, "given": given, **known}})
        yield
        self._interrupted = False


def _from_first(worker: Worker, message: Info) -> Info:
    if worker.site.size == 1:
        return message
    return worker.run_coroutine(all_in_site(message, worker.site, worker.at_site))[0]
