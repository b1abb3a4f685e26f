"""Serves a listener's folder: answers requests, and reports changes to the clients.

The *listener* is the machine that holds a run's store. A client may *follow* some folders: it is
told of each change there, and keeps a copy of their names, its *view*. New objects may also be
*pushed* to it unasked. *Volatile* objects live in memory instead of on disk, and *ephemeral* ones
also vanish when their creator's session ends. An object's name decides which kind it is.

A change is reported before its request is answered. So a client's view contains the client's own
changes, and all changes that were answered before them.
"""

from __future__ import annotations

import json
import os
import shutil
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path

from thinwire.base.encryption import START
from thinwire.base.store import FolderStore
from thinwire.base.traffic import Traffic
from thinwire.errors import ConfigError
from thinwire.transport.listener.address import checked_name
from thinwire.transport.listener.messages import (
    PIECE,
    Follow,
    Kind,
    Message,
    Muted,
    Outbox,
    is_piece,
    pieces,
    pieces_read,
)
from thinwire.transport.listener.volatile import VolatileObjects, is_ephemeral, is_volatile

BACKLOG = 1 << 16
"""The maximum number of messages queued for a client. Beyond it, the session ends, and the client
connects again."""
NAMES_AT_ONCE = PIECE // 256
"""The number of file names that fit into one message."""


class _Client:
    """The state of one client's session, including the folders that the client follows.

    `credit` is the number of objects that may still be pushed to the client; see `Follow.ahead`.
    """

    def __init__(self, outbox: Outbox, traffic: Traffic) -> None:
        self.traffic = traffic
        self.muted = Muted()  # The objects that the client does not want pushed.
        self.ephemeral: set[str] = set()
        self.outbox = outbox
        self.follow = Follow()
        self.credit = 0
        self.numbers = count(-1, -1)  # For pushed objects; requests have positive numbers.


class ServedFolder:
    """Serves a folder to the clients of one listener. Nothing else may change the folder.

    Each client's session calls `serve` in a thread of its own.
    """

    def __init__(self, store: FolderStore) -> None:
        self._store = store
        self._volatile = VolatileObjects()
        self._followers: set[_Client] = set()
        self._lock = threading.Lock()

    def serve(self, received: Iterator[Message], outbox: Outbox, traffic: Traffic) -> None:
        """Answers one client's requests in order, until they end; `traffic` counts sent objects."""
        client = _Client(outbox, traffic)
        requests = (message for message in received if message.kind != Kind.PING)
        try:
            for request in requests:
                data = _request_data(request, requests)
                try:
                    self._answer(client, request, data)
                except (OSError, ConfigError) as error:
                    deque(data, maxlen=0)  # Skip the rest of the request's messages.
                    outbox.send(_failure(request.number, error))
        finally:
            with self._lock:
                self._followers.discard(client)
            for name in client.ephemeral:
                self._volatile.remove(name)
                self._report(name)

    def _answer(
        self, client: _Client, request: Message, data: Iterator[bytes | memoryview]
    ) -> None:
        """Executes one request, and queues its answer in the client's outbox; MUTE has no answer.

        `request` is the request's first message, and `data` yields the payload of all its messages.
        Any kind that is not handled explicitly creates an object: a long CREATE begins as MORE.
        `serve` reports an OSError or a ConfigError to the client.
        """
        name = checked_name(request.name)
        yes = Message(Kind.YES, request.number)
        if request.kind == Kind.GET:
            client.outbox.transfer(self._object(client, request.number, name))
        elif request.kind == Kind.NAMES:
            names = json.dumps(self._storage_for(name).names(name)).encode()
            client.traffic.add(sent=len(names))
            client.outbox.transfer(pieces(yes._replace(data=names)))
        elif request.kind == Kind.FOLLOW:
            self._follow(client, name, Follow(*json.loads(bytes(request.data))))
            client.outbox.send(yes)
        elif request.kind == Kind.MUTE:
            client.muted = Muted(name, tuple(str(request.data, "ascii", "replace").split()))
        elif request.kind == Kind.FREE_BYTES:
            client.outbox.send(self._free_bytes(request.number))
        elif not name:
            raise ConfigError("an object needs a name")
        elif request.kind == Kind.REMOVE and is_volatile(name):
            for removed in self._volatile.remove(name):
                client.ephemeral.discard(removed)
                self._report(removed)
            client.outbox.send(yes)
        elif request.kind == Kind.REMOVE:
            self._store.remove([name])
            self._report(name)
            client.outbox.send(yes)
        elif self._create(client, name, data):
            client.outbox.send(yes)
        else:
            # The name exists. If an earlier answer was lost, the client recognizes its own object
            # by the first `START` bytes, which encryption makes unique.
            with self._storage_for(name).reading(name) as (read_at, _):
                client.outbox.send(Message(Kind.NO, request.number, data=read_at(0, START)))

    def _free_bytes(self, number: int) -> Message:
        with suppress(OSError):
            usage = shutil.disk_usage(self._store.path)
            if usage.total:  # Some network file systems report only zeros.
                return Message(Kind.YES, number, data=b"%d" % usage.free)
        return Message(Kind.NO, number)

    def _storage_for(self, name: str) -> FolderStore | VolatileObjects:
        return self._volatile if is_volatile(name) else self._store

    def _create(self, client: _Client, name: str, data: Iterator[bytes | memoryview]) -> bool:
        """Creates and reports an object; returns False if its name already exists."""
        client.credit = client.follow.ahead  # A client that writes is not stalled.
        created = False
        try:
            created = self._storage_for(name).create_of(name, data)
            if created and is_ephemeral(name):
                client.ephemeral.add(name)
        finally:
            self._report(name, client if created else None)
        return created

    def _object(self, client: _Client, number: int, name: str) -> Iterator[Message]:
        """Yields the messages that carry an object. It is read only when the outbox sends them."""
        try:
            with self._storage_for(name).reading(name) as (read_at, size):
                # Count up front: the listener's script may end and log its traffic mid-transfer.
                client.traffic.add(sent=size)
                yield from pieces_read(Message(Kind.YES, number), read_at, size)
        except (FileNotFoundError, NotADirectoryError):
            yield Message(Kind.NO, number)
        except OSError as error:
            yield _failure(number, error)

    def _follow(self, client: _Client, subfolder: str, request: Follow) -> None:
        """Sends a client the names that currently exist; `_report` sends all later changes."""
        # From here on, the followed folders are prefixes of full names.
        names = tuple(checked_name(f"{subfolder}{top}/") for top in request.names)
        objects = tuple(checked_name(f"{subfolder}{top}/") for top in request.objects)
        client.follow = Follow(names, objects, request.ahead)
        root = self._store.path
        with self._lock:
            self._followers.add(client)
            for name in (n for top in names for n in self._volatile.under(top)):
                client.outbox.send(Message(Kind.ADDED, 0, name))
            for path, _, files in (listing for top in names for listing in os.walk(root / top)):
                folder = f"{Path(path).relative_to(root).as_posix()}/"
                # The client appends each entry to `folder`, so "" announces the folder itself.
                entries = ["", *(f for f in files if f.isascii() and not f.startswith("."))]
                if not folder.isascii():
                    continue  # Messages have ASCII names.
                for start in range(0, len(entries), NAMES_AT_ONCE):
                    lines = "\n".join(entries[start : start + NAMES_AT_ONCE]).encode()
                    client.outbox.send(Message(Kind.ADDED, 0, folder, lines))

    def _report(self, name: str, creator: _Client | None = None) -> None:
        """Tells the followers whether a name exists, and pushes a newly created object to them.

        `creator` is the client that has just created the object; with None, nothing is pushed.
        """
        with self._lock:
            # Check the disk under the lock, so that the later of two reports on a name is correct.
            if is_volatile(name):
                exists = self._volatile.has(name)
            else:
                exists = os.path.exists(self._store.path / name)
            for client in self._followers:
                if not name.startswith(client.follow.names):
                    continue
                wanted = client.credit > 0 and name.startswith(client.follow.objects)
                is_from_other_client = creator not in (None, client)
                if len(client.outbox) > BACKLOG:
                    client.outbox.close()
                elif exists and wanted and is_from_other_client and not client.muted.has(name):
                    if not is_piece(name):  # The stored parts of a large object cost no credit.
                        client.credit -= 1
                    number = next(client.numbers)
                    client.outbox.send(Message(Kind.COMING, number, name))
                    client.outbox.transfer(self._object(client, number, name))
                else:
                    client.outbox.send(Message(Kind.ADDED if exists else Kind.GONE, 0, name))


def _request_data(first: Message, requests: Iterator[Message]) -> Iterator[bytes | memoryview]:
    """Yields the pieces of a request; raises an EOFError if the stream ends before the last."""
    message: Message | None = first
    while message is not None:
        yield message.data
        if message.kind != Kind.MORE:
            return
        message = next(requests, None)
    raise EOFError


def _failure(number: int, error: Exception) -> Message:
    """Returns a FAILED answer with [errno, text]; the client raises a ConfigError for no errno."""
    details = (
        [error.errno or 0, error.strerror] if isinstance(error, OSError) else [None, str(error)]
    )
    return Message(Kind.FAILED, number, data=json.dumps(details).encode())
