"""Runs requests to a hub's core in order, and writes its records to the disk.

All waiting requests run in one batch, and successive updates are applied together. An answer is
sent once its record is on disk, and one sync covers all waiting answers. With enough cores, the
requests run on a separate thread. With few cores, that thread and the event loop would contend for
the GIL, so the requests run on the loop.

After any error other than a rejection, the core may hold an update that will never reach the
journal. If the worker resent it, the hub would consider it applied, and a restart would lose it. So
such an error stops the hub, as a disk failure does, and no answer from that batch on is sent.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

from thinwire.hub.core import TOGETHER, Core, UpdateRequest, UpdateResult
from thinwire.hub.journal import Journal, Record
from thinwire.hub.protocol import Rejected


class ThreadExecutor[T]:
    """Processes work items in batches on a thread, which starts with the first item.

    Args:
        name: the thread's name.
        work: called on the thread with all waiting items; it must not raise.
        linger: seconds to wait for more items before each batch.
    """

    def __init__(self, name: str, work: Callable[[list[T]], None], linger: float = 0.0) -> None:
        self._name, self._work, self._linger = name, work, linger
        self._waiting: SimpleQueue[T | None] = SimpleQueue()
        self._thread: threading.Thread | None = None

    def submit(self, item: T) -> None:
        """Queues a work item behind the earlier ones, without blocking."""
        self._waiting.put(item)
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name=self._name, daemon=True)
            self._thread.start()

    async def close(self) -> None:
        """Waits until all work is done. No items may be submitted afterwards."""
        self._waiting.put(None)
        if self._thread is not None:
            await asyncio.get_running_loop().run_in_executor(None, self._thread.join)

    def _run(self) -> None:
        item = self._waiting.get()
        while item is not None:
            if self._linger:
                time.sleep(self._linger)
            batch = [item]
            item = None
            with suppress(Empty):
                while (item := self._waiting.get_nowait()) is not None:
                    batch.append(item)
                self._waiting.put(None)
            self._work(batch)
            item = self._waiting.get()


class LoopExecutor[T]:
    """Processes work items in batches on the event loop. Only its thread may call `submit`.

    Args:
        work: called on the loop with all waiting items; it must not raise.
        enough: the batch size to wait for, as long as each loop iteration brings more items.
    """

    def __init__(self, work: Callable[[list[T]], None], enough: int) -> None:
        self._work, self._enough = work, enough
        self._waiting: list[T] = []

    def submit(self, item: T) -> None:
        """Queues a work item behind the earlier ones, without blocking."""
        if not self._waiting:
            asyncio.get_running_loop().call_soon(self._go, 0)
        self._waiting.append(item)

    async def close(self) -> None:
        """Waits until all work is done. No items may be submitted afterwards."""
        while self._waiting:
            await asyncio.sleep(0)

    def _go(self, had: int) -> None:
        if had < len(self._waiting) < self._enough:
            asyncio.get_running_loop().call_soon(self._go, len(self._waiting))
            return
        batch, self._waiting = self._waiting, []
        self._work(batch)


Item = Record | int | BaseException
"""A journal item: a record to write, a generation whose file receives the later records, or an
error, which stops all writing as if the disk had raised it."""
Then = Callable[[BaseException | None], None]
"""A callback that runs on the loop with None once the records are on disk, or with the error."""


class GroupCommit:
    """Writes records to disk in order, many per sync. Must be created in a running event loop.

    Args:
        journal: the journal to write to.
        linger: seconds to wait for more records before each sync: fewer syncs, but later answers.
        failed: called once on the loop at the first error, after which nothing becomes durable.
    """

    def __init__(
        self, journal: Journal, linger: float, failed: Callable[[BaseException], None]
    ) -> None:
        self.journal, self.failed = journal, failed
        self.loop = asyncio.get_running_loop()
        self.batches = self.records = 0
        self._broken: BaseException | None = None
        self._thread = ThreadExecutor("thinwire-journal", self._commit, linger)

    def add(self, items: Sequence[Item], then: Then) -> None:
        """Queues items from any thread; calls `then` once they and earlier items are on disk."""
        self._thread.submit((items, then))

    async def close(self) -> None:
        """Waits until the last record is on disk. No records may be added afterwards."""
        await self._thread.close()

    def _commit(self, batch: list[tuple[Sequence[Item], Then]]) -> None:
        items = [item for some, _ in batch for item in some]
        if self._broken is None and items:
            try:
                self._write(items)
                self.batches += 1
                self.records += len(items)
            except BaseException as error:
                self._broken = error
                self._notify([self.failed])
        self._notify([then for _, then in batch])

    def _notify(self, callbacks: Sequence[Callable[..., None]]) -> None:
        with suppress(RuntimeError):  # The loop has ended, and so have all its waiters.
            self.loop.call_soon_threadsafe(_each, callbacks, self._broken)

    def _write(self, batch: list[Item]) -> None:
        records: list[Record] = []
        for item in batch:
            if isinstance(item, Record):
                records.append(item)
                continue
            self.journal.append(records)
            records = []
            if isinstance(item, BaseException):
                raise item
            self.journal.begin(item)
        self.journal.append(records)


def _each(callbacks: Sequence[Callable[..., None]], broken: BaseException | None) -> None:
    for then in callbacks:
        then(broken)


type Call[T] = Callable[[], tuple[T, Sequence[Item]]]
"""A function that returns an answer, and the records to journal before the answer is sent."""
Ask = UpdateRequest | Call[Any]


class CoreExecutor:
    """Runs all requests to one core, which nothing else may use meanwhile.

    Args:
        core: the state machine.
        commits: the writer for the core's journal records.
        aside: whether to run requests on a separate thread instead of the event loop.
    """

    def __init__(self, core: Core, commits: GroupCommit, aside: bool) -> None:
        self.core, self.commits = core, commits
        self._taker: ThreadExecutor[Any] | LoopExecutor[Any] = LoopExecutor(
            self._turn, TOGETHER // 2
        )
        if aside:
            self._taker = ThreadExecutor("thinwire-core", self._turn)
        self._broken = False

    def update(self, request: UpdateRequest) -> Awaitable[UpdateResult]:
        """Returns the result of an update; if it raises Rejected, nothing was changed."""
        return self._asked(request)

    async def do[T](self, call: Call[T], changes: bool = True) -> T:
        """Runs a call after all earlier requests, and returns its answer.

        Args:
            call: the function to run. If it raises `Rejected`, it must have changed nothing.
            changes: whether the call changes the core. If not, its errors only reach the caller.
        """
        answer: T = await self._asked(call if changes else partial(_looked, call))
        return answer

    async def close(self) -> None:
        """Waits until all requests are done and on disk. No requests may be made afterwards."""
        await self._taker.close()
        await self.commits.close()

    def _asked(self, ask: Ask) -> asyncio.Future[Any]:
        answer: asyncio.Future[Any] = self.commits.loop.create_future()
        self._taker.submit((ask, answer))
        return answer

    def _turn(self, step: list[tuple[Ask, asyncio.Future[Any]]]) -> None:
        answers: list[Any] = [None] * len(step)
        items: list[Item] = []
        if not self._broken:
            try:
                answers, items = self._work([ask for ask, _ in step])
            except BaseException as error:
                items = self._failed(error)
        # Bypass the loop, where this would have to wait for other work.
        self.commits.add(items, partial(_notify, [future for _, future in step], answers))

    def _failed(self, error: BaseException) -> list[Item]:
        self._broken = True
        return [error]

    def _work(self, asks: list[Ask]) -> tuple[list[Any], list[Item]]:
        answers: list[Any] = []
        items: list[Item] = []
        at = 0
        while at < len(asks):
            ask, upto = asks[at], at + 1
            if isinstance(ask, UpdateRequest):
                while upto < len(asks) and isinstance(asks[upto], UpdateRequest):
                    upto += 1
                taken = self.core.updates(asks[at:upto])  # type: ignore[arg-type]
                answers += taken
                results = (t for t in taken if isinstance(t, UpdateResult))
                items += [record for t in results for record in (t.record, t.averaged) if record]
            else:
                try:
                    answer, more = ask()
                    answers.append(answer)
                    items += more
                except Rejected as refused:
                    answers.append(refused.with_traceback(None))
            at = upto
        return answers, items


def _looked(call: Call[Any]) -> tuple[Any, Sequence[Item]]:
    """Runs a call that changes nothing; an error that it raises is returned as its answer."""
    try:
        return call()
    except Exception as error:
        return error, ()


def _notify(
    futures: list[asyncio.Future[Any]], answers: list[Any], broken: BaseException | None
) -> None:
    for future, answer in zip(futures, answers, strict=True):
        if future.done():
            continue  # The request's stream is gone.
        if broken is not None or isinstance(answer, Exception):
            future.set_exception(broken or answer)
        else:
            future.set_result(answer)
