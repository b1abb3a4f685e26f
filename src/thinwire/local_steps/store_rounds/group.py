"""`Bucket`: workers that share no network, only a bucket or a folder."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, TypeVar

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

R = TypeVar("R")


class Bucket(BucketProtocol):
    """A group whose workers meet in a bucket or a shared folder: `LocalSGD(group=...)`.

    Each worker writes its update there as one object a round and reads those of the others. No
    worker needs an address, an open port or a server. Workers may lag, die, return and join at any
    time. Leave out `exchange=`, or give `Auto()` or `Gather()`: in a bucket both gather.

    Args:
        where: a folder that all workers see, or a URL of fsspec such as "s3://bucket/run";
            docs/reference/compatibility.md lists the stores that were tried.
            Each run needs its own.
            "thinwire://HOST:PORT" is the port of `thinwire run --listen`, and needs `key`.
        rank: this worker's number, from 0 to N - 1; the same when it returns.
        N: the most workers that the run can have. Not all of them need to be there.
        wait: seconds after which a round proceeds without workers that have written nothing. Their
            updates count in the next round. None always waits for all N.
        every: rounds from one model checkpoint in the store to the next. A worker that joins reads
            the newest checkpoint and the updates since.
        options: for fsspec, such as {"key": ..., "secret": ..., "endpoint_url": ...}. Without them
            it finds credentials as usual. They are never stored or logged.
        key: a key file, which `thinwire key` makes and all workers need: then nobody without it can
            read what is in the bucket, nor change the model.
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

    def drive(self, coroutine: StoreCoroutine[R]) -> R:
        """Makes the calls to the store that a coroutine asks for, and returns its result."""
        return self._driver.drive(coroutine)

    def joining(self, worker: Worker) -> StoreCoroutine[None]:
        """Adds this worker to the run; it then holds the run's newest model."""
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
        # A program that leaves because its store has failed would wait for it once more.
        if not self._driver.failed:
            super().leave(worker)
