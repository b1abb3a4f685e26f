"""How the first rank of a worker directs the others, since it alone talks to the store.

    first rank      store ... order --- work of all --- store ... order --- work of all ... end
    other ranks     wait ------------^                   wait -----------^                wait -^

If the first rank fails between two orders, all ranks raise its error. An error amid the work of all
is not passed on: either each rank has raised it, or the others are not listening.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from thinwire.exchange.consensus import Info
from thinwire.replica.site import all_in_site, first_error
from thinwire.replica.worker import Worker


class Orders:
    """Carries orders from a worker's first rank to its others; with one rank it does nothing."""

    def __init__(self) -> None:
        self._interrupted = False

    def lead(self, worker: Worker, act: Callable[[], Any], obey: Callable[[Info], None]) -> Any:
        """Returns on all ranks what `act` returns on the first, as JSON.

        Args:
            worker: this rank's.
            act: runs on the first rank.
            obey: runs on the others, for each order that `act` gives.
        """
        if worker.site.rank:
            while "order" in (told := _from_first(worker, {})):
                obey(told["order"])
            if "result" in told:
                return told["result"]
            error = worker.run_coroutine(first_error(None, worker.site, worker.at_site))
            assert error is not None
            raise error
        self._interrupted = False
        try:
            result = act()
        except Exception as error:
            if not self._interrupted:
                _from_first(worker, {})
                worker.run_coroutine(first_error(error, worker.site, worker.at_site))
            raise
        _from_first(worker, {"result": result})
        return result

    @contextmanager
    def for_all(self, worker: Worker, order: Info) -> Iterator[None]:
        """Encloses the work of all ranks; on the first one, it gives the order for it."""
        self._interrupted = True
        if worker.site.rank == 0:
            _from_first(worker, {"order": order})
        yield
        self._interrupted = False


def _from_first(worker: Worker, told: Info) -> Info:
    if worker.site.size == 1:
        return told
    return worker.run_coroutine(all_in_site(told, worker.site, worker.at_site))[0]
