"""`Bucket`: workers that share no network, only a bucket or a folder."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any, TypeVar

from thinwire.base.store import EncryptedStore, open_store
from thinwire.bucket.protocol import (
    USUAL_WAIT,
    Create,
    ListedRounds,
    Names,
    Pause,
    Remove,
    StoreCoroutine,
    StoreOp,
)
from thinwire.errors import ConfigError

LOG = logging.getLogger("thinwire")
R = TypeVar("R")
AT_ONCE = 8
"""Objects that are read at the same time."""
FIRST_PAUSE, LONGEST_PAUSE, REMINDER = 0.5, 30.0, 60.0
"""Seconds before a call to a store that failed is tried again, and between two warnings of it."""
MISTAKES = (ConfigError, TypeError, AttributeError, LookupError, NameError, ArithmeticError)
"""Errors that mean a mistake, not a store that is away."""


class Bucket(ListedRounds):
    """A group whose workers meet in a bucket or a shared folder: `LocalSGD(group=...)`.

    Each worker writes its update there as one object a round and reads those of the others. No
    worker needs an address, an open port or a server. Workers may be late, die, return and join at
    any time. The exchange is the default or `Gather()`.

    Args:
        where: a folder that all workers see, or any URL that fsspec knows, such as
            "s3://bucket/run". Each run needs its own.
        rank: this worker's number, from 0 to N - 1; the same when it returns.
        N: the most workers that the run can have. Not all of them need to be there.
        wait: seconds after which a round goes on without workers that have written nothing. Their
            updates count in the next round. None always waits for all N.
        every: rounds from one stored state of the model to the next. A worker that joins reads the
            newest one and the updates since.
        options: for fsspec, such as {"key": ..., "secret": ..., "endpoint_url": ...}. Without them
            it finds credentials as usual. They are never stored or logged.
        key: a key file, which `thinwire key` makes and all workers need: then nobody without it can
            read what is in the bucket, nor change the model.

    Raises:
        ConfigError: the store cannot be opened, or the file holds no key.

    Example:
        >>> import tempfile, torch, thinwire as tw
        >>> model = torch.nn.Linear(4, 1)
        >>> inner = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     group = tw.Bucket(folder, rank=0, N=1)
        ...     optimizer = tw.LocalSGD(model, inner, group=group, **tw.sparseloco(H=2))
        ...     while optimizer.round < 3:
        ...         optimizer.zero_grad()
        ...         model(torch.ones(1, 4)).sum().backward()
        ...         optimizer.step()
        ...     optimizer.leave()
    """

    def __init__(
        self,
        where: str | Path,
        rank: int,
        N: int,
        wait: float | None = USUAL_WAIT,
        every: int = 20,
        options: Mapping[str, Any] | None = None,
        key: str | Path | None = None,
    ) -> None:
        self._store = open_store(where, options, key)
        if isinstance(self._store, EncryptedStore) and rank == 0:
            LOG.info(
                "%s: all objects are encrypted and authenticated (%s, fingerprint %s). Not "
                "private: their names, sizes and times",
                where, self._store.key.name, self._store.key.fingerprint,
            )  # fmt: skip
        super().__init__(rank, N, wait, every, self._store.exclusive)
        self._readers = ThreadPoolExecutor(AT_ONCE, thread_name_prefix="thinwire-bucket")
        self._reached = False
        if not self._store.exclusive and rank == 0 and N > 1:
            LOG.warning(
                "%s: this kind of store may let two workers create the same object, so rank 0 "
                "alone ends rounds, and the others wait while it is away", self._store,
            )  # fmt: skip

    def __repr__(self) -> str:
        return f"Bucket({str(self._store)!r}, rank={self.rank}, N={self.N})"

    def drive(self, coroutine: StoreCoroutine[R]) -> R:
        """Makes the calls to the store that a coroutine asks for, and returns its result."""
        answer: Any = None
        try:
            while True:
                answer = self._answer(coroutine.send(answer))
        except StopIteration as stop:
            result: R = stop.value
            return result
        finally:
            coroutine.close()

    def _answer(self, ask: StoreOp) -> Any:
        store = self._store
        if isinstance(ask, Pause):
            time.sleep(ask.seconds)
            return time.monotonic()
        if isinstance(ask, Create):
            return self._patiently(lambda: store.create(ask.name, ask.data))
        if isinstance(ask, Names):
            return self._patiently(lambda: store.names(ask.folder))
        if isinstance(ask, Remove):
            return self._patiently(lambda: store.remove(ask.names))
        objects: dict[str, bytes | None] = {}
        self._patiently(lambda: self._read(ask.names, objects))
        return [objects[name] for name in ask.names]

    def _read(self, names: tuple[str, ...], objects: dict[str, bytes | None]) -> None:
        """Adds to `objects` those of these names that are not in it yet.

        Only the caller tries again, so that no thread keeps a program from ending.
        """
        missing = [name for name in names if name not in objects]
        if len(missing) == 1:
            objects[missing[0]] = self._store.get(missing[0])
            return
        reads = {name: self._readers.submit(self._store.get, name) for name in missing}
        wait(reads.values())
        for name, read in reads.items():
            if read.exception() is None:
                objects[name] = read.result()
        for read in reads.values():
            read.result()

    def _patiently(self, call: Callable[[], R]) -> R:
        """Calls the store until it answers; only the first call of all may fail.

        Raises:
            ConfigError: the store cannot be used.
        """
        pause, warned = FIRST_PAUSE, None
        while True:
            try:
                result = call()
            except MISTAKES:
                raise
            except Exception as error:
                why = f"{type(error).__name__}: {error}"
                if not self._reached:
                    raise ConfigError(f"{self._store} cannot be used: {why}") from error
                now = time.monotonic()
                if warned is None or now - warned > REMINDER:
                    warned = now
                    LOG.warning("%s: does not answer (%s); trying again", self._store, why)
                time.sleep(pause)
                pause = min(LONGEST_PAUSE, 2 * pause)
            else:
                self._reached = True
                if warned is not None:
                    LOG.warning("%s: answers again", self._store)
                return result
