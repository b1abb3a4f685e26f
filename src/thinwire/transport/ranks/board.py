"""How ranks find each other through torch's store, in few round trips.

Reading a key of the store takes two round trips, and a client runs one request at a time. So a rank
that reads a key of every other rank needs 2 N trips, and one that waits for a key blocks all other
threads. Here all ranks append to one key, and one trip reads everything.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from thinwire.errors import ALL, RoundTimeout

Store: Any = getattr(dist, "Store", object)  # Not every build of torch has it.
PAUSES = (0.002, 0.1)
"""Seconds between two reads of a board: the initial pause, and the maximum."""
NEVER = "-"
"""A value that no board holds, so that `compare_set` with it only reads the board."""
ANSWERS_IN = 5.0
"""Seconds that a healthy store may take for a request, however short a deadline is."""


class Board:
    """Entries that ranks post under one key of a store; of two with one name, the later counts.

    Args:
        store: the store that all ranks share.
        key: the board's key.

    Attributes:
        entries: the entries that this rank has posted and read so far, by name.
    """

    def __init__(self, store: Any, key: str) -> None:
        self._store, self._key = store, key
        self._reading = threading.Lock()
        self.entries: dict[str, Any] = {}

    def post(self, name: str, value: Any) -> None:
        """Adds an entry of JSON; waits for no answer."""
        self._store.append(self._key, json.dumps([name, value]) + "\n")
        self.entries[name] = value

    def read(self) -> dict[str, Any]:
        """Reads the board again, in one round trip, and returns its entries."""
        # Unlike `get`, a comparison that fails returns the value at once, also if there is none.
        lines = self._store.compare_set(self._key, NEVER, NEVER).decode().split("\n")[:-1]
        self.entries.update(dict(map(json.loads, lines)))
        return self.entries

    def until[R](self, found: Callable[[dict[str, Any]], R | None], seconds: float) -> R | None:
        """Reads the board until `found` returns something for its entries, or the time is over."""
        end, pause = time.monotonic() + seconds, PAUSES[0]
        while True:
            # Of threads that wait for the same board, one reads it for all.
            with self._reading:
                result = found(self.entries)
                if result is None:
                    result = found(self.read())
            if result is not None or time.monotonic() > end:
                return result
            time.sleep(pause)
            pause = min(1.5 * pause, PAUSES[1])


class BoardStore(Store):  # type: ignore[misc]
    """A board as the store through which the ranks of a new Gloo group exchange their addresses.

    Args:
        board: a new board.
        prefix: distinguishes this group's entries from other groups' entries on the board.
        timeout: how long to wait for an entry.
    """

    def __init__(self, board: Board, prefix: str, timeout: timedelta) -> None:
        super().__init__()
        self._board, self._prefix, self._seconds = board, prefix, timeout.total_seconds()

    def set(self, key: str, value: Any) -> None:
        """Posts bytes on the board under `key`."""
        self._board.post(self._prefix + key, bytes(value).hex())

    def get(self, key: str) -> bytes:
        """Waits until a rank has posted `key`, and returns its bytes."""
        found = self._board.until(lambda entries: entries.get(self._prefix + key), self._seconds)
        if found is None:
            raise RuntimeError(f"timed out while waiting for the address {key} of a rank")
        return bytes.fromhex(found)

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        """Waits until all these entries were posted."""
        for key in keys:
            self.get(key)


class Impatient:
    """A store whose requests end at a deadline; torch's stores wait for as long as a link is dead.

    Args:
        store: the store that all ranks share.
        hard: seconds after which a request raises a `RoundTimeout`.
    """

    def __init__(self, store: Any, hard: float) -> None:
        self._store, self._seconds = store, max(hard, ANSWERS_IN)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def request(*arguments: Any) -> Any:
            answer = in_thread(getattr(self._store, name), *arguments)
            if not wait([answer], self._seconds).done:
                raise RoundTimeout(ALL, "the rendezvous store does not answer")
            return answer.result()

        return request


def in_thread[R](call: Callable[..., R], *arguments: Any) -> Future[R]:
    """Runs a call in a daemon thread; an executor's threads would keep the program from exiting."""
    future: Future[R] = Future()

    def run() -> None:
        try:
            future.set_result(call(*arguments))
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, name="thinwire-connect", daemon=True).start()
    return future


def meet(
    store: Any,
    rank: int,
    N: int,
    name: str,
    timeout: timedelta,
    own: Any = None,
    awaits: Callable[[int], None] = lambda rank: None,
) -> tuple[str, list[Any]]:
    """Runs a rendezvous; returns a name that only its ranks share, and each rank's `own` value.

    The store may hold entries of earlier meetings, and of workers that have stopped. So rank 0
    invites the others under its new name, and each answers with its own. If rank 0 repeats that
    name, the invitation was not left over.

    Args:
        store: the store that all ranks share.
        rank: this rank.
        N: the number of ranks.
        name: a name that nobody has used before.
        timeout: how long to wait for all ranks.
        own: this rank's contribution, as JSON.
        awaits: called with a rank that has not come yet.

    Raises:
        RoundTimeout: not all ranks came.
    """
    board, missing = Board(store, "thinwire/meetings"), [0]

    def answers(entries: dict[str, Any]) -> list[Any] | None:
        missing[:] = [other for other in range(N) if f"{name}/{other}" not in entries]
        if missing:
            awaits(missing[0])
            return None
        return [entries[f"{name}/{other}"] for other in range(N)]

    def welcome(entries: dict[str, Any]) -> list[Any] | None:
        if (invited := entries.get("invitation")) is None:
            return None
        came: list[Any] | None = entries.get(f"{invited}/welcome")
        if came is not None:
            return came if len(came) == N and came[rank][0] == name else None
        if entries.get(f"{invited}/{rank}", [None])[0] != name:
            board.post(f"{invited}/{rank}", [name, own])
        return None

    if rank == 0:
        board.post("invitation", name)
        board.post(f"{name}/0", [name, own])
    came = board.until(welcome if rank else answers, timeout.total_seconds())
    if came is None:
        raise RoundTimeout(missing[0], "it has not come to the rendezvous store")
    if rank == 0:
        board.post(f"{name}/welcome", came)
    return came[0][0], [brought for _, brought in came]
