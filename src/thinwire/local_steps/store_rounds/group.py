"""`Bucket`: workers that share no network, only an object store or a folder."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from thinwire.base.command import key_of_run
from thinwire.coordination.store.calls import StoreCoroutine
from thinwire.coordination.store.driver import Driver, followed
from thinwire.coordination.store.layout import DEFAULT_WAIT
from thinwire.errors import ConfigError
from thinwire.local_steps.runtime.round import Round
from thinwire.local_steps.store_rounds.opening import log_encryption
from thinwire.local_steps.store_rounds.protocol import BucketProtocol
from thinwire.local_steps.store_rounds.rounds import DEFAULT_STORE_TIMEOUT
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.listener import open_place


class Bucket(BucketProtocol):
    """A group whose workers meet in an object store or a shared folder: `LocalSGD(group=...)`.

    In each round, every worker writes its update there as one object, and reads the other workers'
    updates. No worker needs an address, an open port or a server. Workers may lag, die, return and
    join at any time. Omit `exchange=`, or pass `Auto()` or `Gather()`; both all-gather here.

    Args:
        where: a folder that all workers see, or an fsspec URL such as "s3://bucket/run". Each run
            needs its own. docs/reference/compatibility.md lists the stores that were tested.
            "thinwire://HOST:PORT" is the port of `thinwire run --listen`, and needs `key`.
        rank: this worker's index, from 0 to N - 1. A restarted worker must use the same rank.
        N: the maximum number of workers in the run. Not all of them need to be present.
        wait: seconds after which a round proceeds without workers that have written nothing. Their
            updates count in the next round. None always waits for all N.
        every: the number of rounds between model checkpoints in the store. A worker that joins
            reads the newest checkpoint and the updates since.
        options: fsspec options, such as {"key": ..., "secret": ..., "endpoint_url": ...}. Without
            them fsspec finds credentials as usual. They are never stored or logged.
        key: a key file from `thinwire key`, which all workers need. Nobody without it can then read
            the stored objects or change the model.
        patience: the timeout, in seconds, for a store that fails or is unreachable. After it, the
            worker raises a `TransportError`.

    Raises:
        ConfigError: the store cannot be opened, or the file holds no key.

    Example:
        >>> import tempfile, torch, thinwire as tw
        >>> model = torch.nn.Linear(4, 1)
        >>> inner = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     group = tw.Bucket(folder, rank=0, N=1)
        ...     optimizer = tw.LocalSGD(model, inner, group=group, **tw.sparseloco(H=2))
        ...     while optimizer.position < 6:
        ...         optimizer.zero_grad()
        ...         model(torch.ones(1, 4)).sum().backward()
        ...         optimizer.step()
        ...     optimizer.finish()
        ...     optimizer.leave()
    """

    def __init__(
        self,
        where: str | Path,
        rank: int,
        N: int,
        wait: float | None = DEFAULT_WAIT,
        every: int = 20,
        options: Mapping[str, Any] | None = None,
        key: str | Path | None = None,
        patience: float = DEFAULT_STORE_TIMEOUT,
    ) -> None:
        if not str(where):
            raise ConfigError("Bucket was given an empty name; give a folder or a URL")
        store = open_place(where, options, key_of_run(key), followed(N))
        super().__init__(rank, N, wait, every, patience, str(store))
        self._driver = Driver(store, patience)

    def __repr__(self) -> str:
        return f"Bucket({str(self._driver.store)!r}, rank={self.rank}, N={self.N})"

    def drive[R](self, coroutine: StoreCoroutine[R]) -> R:
        """Executes the store calls that a coroutine requests, and returns its result."""
        return self._driver.drive(coroutine)

    def joining(self, worker: Worker) -> StoreCoroutine[None]:
        """Adds this worker to the run, and loads the run's newest model into it."""
        if self.rank == 0:
            log_encryption(self._driver.store)
        yield from super().joining(worker)
        self._driver.has_joined = True

    def rounds(self, round: Round) -> StoreCoroutine[None]:
        """Runs a worker's round, and records whether the store had an outage meanwhile."""
        outages = self._driver.outages
        yield from super().rounds(round)
        if self._driver.outages > outages:
            round.mark_disturbed()

    def leave(self, worker: Worker) -> None:
        """Tells the others not to wait for this worker any more."""
        # A script that leaves because its store has failed would wait for the store once more.
        if not self._driver.failed:
            super().leave(worker)
