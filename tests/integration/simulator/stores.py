"""A run's store, as the processes of simulated machines reach it: a bucket, or a listener's port.

Objects hold the real bytes of the small model. On a link they weigh what those of the large model
would: see `Weights`.
"""

from __future__ import annotations

import math
import re
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from tests.integration.simulator.cuts import Cuts
from tests.integration.simulator.network import SMALL, Link, Network, Transfer
from tests.integration.simulator.scheduler import Process
from thinwire.algorithm.serialization.frame import HEADER
from thinwire.base.store import Store
from thinwire.local_steps.store_rounds.large import INDEX_PREFIX
from thinwire.local_steps.store_rounds.metadata import frames_in
from thinwire.transport.listener.connection import SILENCE
from thinwire.transport.listener.messages import Follow, Muted, is_piece
from thinwire.transport.listener.volatile import is_ephemeral, is_volatile

UPDATE = re.compile(r"rounds/(\d+)/(\d+)")
_OF_MODEL_SIZE = re.compile(r"(pieces|frozen)/.*/\d+|(step-)?probes/.*|states/.*-\d+")
RETRANSMIT_SECONDS = 1.0
KEEPALIVE_SECONDS = 150.0
"""After this time a listener ends the session of a client that it does not reach."""
_TEXT = bytes(range(32, 127))


@dataclass(frozen=True)
class Weights:
    """Says what an object weighs if the model has `scale` times as many parameters."""

    scale: float

    def of(self, name: str, data: bytes | None) -> float:
        if data is None:
            return 0.0
        if data.startswith(INDEX_PREFIX):
            return len(data)
        if is_piece(name) and name.startswith("rounds/"):
            # The metadata, which is text, does not grow with the model.
            body = max(0, len(data.rstrip(_TEXT)) - HEADER)
            return len(data) + (self.scale - 1) * body
        if _OF_MODEL_SIZE.fullmatch(name):
            return self.scale * len(data)
        if UPDATE.fullmatch(name):
            body = len(frames_in(data)[0]) - HEADER
            return len(data) + (self.scale - 1) * body
        return len(data)


class Objects(Store):
    """The objects themselves, without any delay; `on_create` gets each new one."""

    def __init__(self, on_create: Callable[[str, bytes], None]) -> None:
        self.data: dict[str, bytes] = {}
        self._folders: defaultdict[str, dict[str, None]] = defaultdict(dict)
        self.on_create = on_create

    def __str__(self) -> str:
        return "the store"

    def create(self, name: str, data: bytes) -> bool:
        if name in self.data:
            return False
        self.data[name] = data
        self.on_create(name, data)
        while name:
            name, _, last = name.rpartition("/")
            self._folders[name][last] = None
        return True

    def get(self, name: str) -> bytes | None:
        return self.data.get(name)

    def names(self, folder: str) -> list[str]:
        return list(self._folders.get(folder, ()))

    def remove(self, names: Iterable[str]) -> None:
        for name in names:
            if name.endswith("/") and is_volatile(name):
                self.remove([each for each in self.data if each.startswith(name)])
            if self.data.pop(name, None) is None:
                continue
            path = name
            while path and not self._folders.get(path):
                path, _, last = path.rpartition("/")
                del self._folders[path][last]


CallHook = Callable[[Process, str, str, bool], None]
"""Gets the caller, the kind of a call, its name, and whether it has had its effect. May raise."""


@dataclass
class Client:
    """What one process needs to reach a store."""

    process: Process
    link: Link
    network: Network
    weights: Weights
    on_call: CallHook
    cuts: Cuts
    free_bytes: float | None = None


class _Remote(Store):
    """Tells the client's hook of each call, before and after its effect."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._process = client.process
        self._transfers: set[Transfer] = set()
        client.process.on_exit.append(self._cancel_transfers)

    def _hook(self, kind: str, name: str, is_done: bool) -> None:
        self._process.check_alive()
        self._client.on_call(self._process, kind, name, is_done)

    def _cancel_transfers(self) -> None:
        for transfer in self._transfers:
            self._client.network.cancel(transfer)
        self._transfers.clear()

    def _move(
        self, source: Link, target: Link, size: float, is_broken: Callable[[], bool] = bool
    ) -> None:
        """Waits until so many bytes have crossed, or the connection breaks."""
        network = self._client.network
        if size <= SMALL:
            self._process.sleep(network.seconds_of_small(source, target, size))
            return
        done = threading.Event()

        def arrive() -> None:
            done.set()
            self._process.node.notify()

        transfer = network.send(source, target, size, arrive)
        self._transfers.add(transfer)
        self._process.wait(done, unless=is_broken)
        self._transfers.discard(transfer)
        if not done.is_set():
            network.cancel(transfer)

    def probe(self, name: str) -> bool:
        self.create(name, b"1")
        return True

    def explain(self, error: BaseException) -> str:
        if not isinstance(error, OSError):
            raise error  # A fault of the code must not pass for an outage.
        return str(error)


class BucketStore(_Remote):
    """An object store whose own link has no limit."""

    def __init__(self, client: Client, objects: Objects, server: Link) -> None:
        super().__init__(client)
        self._objects = objects
        self._server = server

    def __str__(self) -> str:
        return "s3://run"

    def _call(self, kind: str, name: str, effect: Callable, up: float = 0.0):
        link = self._client.link
        self._hook(kind, name, False)
        self._move(link, self._server, up)
        result = effect()
        self._hook(kind, name, True)
        self._move(
            self._server, link, self._client.weights.of(name, result) if kind == "get" else 0
        )
        return result

    def create(self, name: str, data: bytes) -> bool:
        size = self._client.weights.of(name, data)
        return self._call("create", name, lambda: self._objects.create(name, data), size)

    def get(self, name: str) -> bytes | None:
        return self._call("get", name, lambda: self._objects.get(name))

    def names(self, folder: str) -> list[str]:
        return self._call("names", folder, lambda: self._objects.names(folder))

    def remove(self, names: Iterable[str]) -> None:
        for name in names:
            self._call("remove", name, lambda name=name: self._objects.remove([name]))


class Listener:
    """An open port that serves a folder; see listener/served.py.

    Unless it `is_public`, calls from other machines get no answer, as behind NAT.
    """

    def __init__(
        self, objects: Objects, link: Link, process: Process, is_public: bool = True
    ) -> None:
        self.is_public = is_public
        self.objects = objects
        self.link = link
        self.node = process.node
        self.sessions: list[_Session] = []
        self.is_open = True
        self.on_close: list[Callable[[], None]] = []
        process.on_exit.append(self.close)

    def close(self) -> None:
        if not self.is_open:
            return
        self.is_open = False
        self.end_sessions()
        self.objects.remove(["steps/"])
        for call in self.on_close:
            call()

    def end_sessions(self) -> None:
        for session in list(self.sessions):
            session.end()

    def create(self, creator: _Session, name: str, data: bytes) -> bool:
        creator.credit = creator.follow.ahead
        if not self.objects.create(name, data):
            return False
        if is_ephemeral(name):
            creator.ephemeral.append(name)
        for session in self.sessions:
            session.report(name, data, pushes=session is not creator)
        return True


class _Session:
    """One connection. Its answers and pushed objects arrive one after another."""

    def __init__(
        self, listener: Listener, client: Client, follow: Follow, changes: threading.Event
    ) -> None:
        self.listener = listener
        self.follow = follow
        self.muted = Muted()
        self.credit = 0
        self.ephemeral: list[str] = []
        self.is_open = True
        self.unread: dict[str, tuple[bytes, threading.Event]] = {}
        self._client = client
        self._changes = changes
        self._queue: deque[tuple[float, threading.Event]] = deque()
        self._transfer: Transfer | None = None
        self.path = client.process.node, listener.node
        self.closed_at = math.inf
        # The followed objects as the client has last seen them, while its path is cut.
        self.frozen: Objects | None = None
        self._scheduler = listener.node.scheduler
        listener.sessions.append(self)
        client.cuts.on_change.append(self._cuts_change)

    def close(self) -> None:
        """Ends the session on the client's side. The listener learns of that if it can."""
        if not self.is_open:
            return
        self.closed_at = self.heard_at
        self.is_open = False
        cuts = self._client.cuts
        cuts.on_change = [each for each in cuts.on_change if each != self._cuts_change]
        cuts.when_open(self.path, self._release)
        if cuts.is_cut(self.path):
            self._scheduler.after(KEEPALIVE_SECONDS, self._release)
        if self._transfer is not None:
            self._client.network.cancel(self._transfer)
        self._client.process.node.notify()

    def end(self) -> None:
        """Ends the session on the listener's side. The client learns of that if it can."""
        self._release()
        self._client.cuts.when_open(self.path, self.close)

    @property
    def heard_at(self) -> float:
        quiet_since = self._client.cuts.quiet_since(self.path)
        return min(self.closed_at, self._scheduler.now if quiet_since is None else quiet_since)

    def _release(self) -> None:
        if self in self.listener.sessions:
            self.listener.sessions.remove(self)
            self.listener.objects.remove(self.ephemeral)

    def _cuts_change(self) -> None:
        if not self._client.cuts.is_cut(self.path):
            self.frozen = None
        elif self.frozen is None:
            frozen = self.frozen = Objects(lambda name, data: None)
            for name, data in self.listener.objects.data.items():
                if name.partition("/")[0] in self.follow.names:
                    frozen.create(name, data)
            self._scheduler.after(SILENCE, lambda: self.frozen is frozen and self.close())
        self._client.process.node.notify()

    def report(self, name: str, data: bytes, pushes: bool) -> None:
        top = name.partition("/")[0]
        if top not in self.follow.names or self.frozen is not None:
            return
        if pushes and self.credit and top in self.follow.objects and not self.muted.has(name):
            self.credit -= not is_piece(name)
            self.unread[name] = (data, self.download(self._client.weights.of(name, data)))
            while sum(not is_piece(each) for each in self.unread) > self.follow.ahead:
                del self.unread[next(iter(self.unread))]
        self._changes.set()
        self._client.process.node.notify()

    def download(self, size: float) -> threading.Event:
        """Queues so many bytes, and returns the event of their arrival."""
        arrived = threading.Event()
        self._queue.append((size, arrived))
        if len(self._queue) == 1:
            self._send_next()
        return arrived

    @property
    def is_idle(self) -> bool:
        return not self._queue

    def _send_next(self) -> None:
        client = self._client
        size = self._queue[0][0]
        self._transfer = client.network.send(self.listener.link, client.link, size, self._arrived)

    def _arrived(self) -> None:
        if not self.is_open:
            return
        self._queue.popleft()[1].set()
        if self._queue:
            self._send_next()
        self._client.process.node.notify()


class PortStore(_Remote):
    """A client of a listener; see listener/store.py. `find` returns the port that it should use."""

    restarts = True

    def __init__(
        self, client: Client, find: Callable[[], Listener | None], follow: Follow | None = None
    ) -> None:
        super().__init__(client)
        self.changes = threading.Event()
        self._find = find
        self._follow = follow or Follow()
        self._session: _Session | None = None
        self._unanswered: set[str] = set()
        self._created_at = client.process.node.scheduler.now
        client.process.on_exit.append(self._disconnect)

    def __str__(self) -> str:
        return "thinwire://listener"

    def seconds_unheard(self) -> float:
        heard_at = self._session.heard_at if self._session else self._created_at
        return self._process.node.scheduler.now - heard_at

    def close(self) -> None:
        self._disconnect()

    def _disconnect(self) -> None:
        if self._session is not None:
            self._session.close()

    def _hook(self, kind: str, name: str, is_done: bool) -> None:
        try:
            super()._hook(kind, name, is_done)
        except ConnectionError:
            self._disconnect()
            raise

    def _connected(self) -> _Session:
        if self._session is not None and not self._has_ended(self._session):
            return self._session
        self._disconnect()
        listener = self._find()
        if listener is not None:
            self._await_answer(listener)
        self._process.sleep(6 * self._client.link.latency + 1e-3)
        if listener is None or not listener.is_open or self._is_silent(listener):
            raise ConnectionError("Connection refused")
        self._session = _Session(listener, self._client, self._follow, self.changes)
        return self._session

    def _is_silent(self, listener: Listener) -> bool:
        node = self._process.node
        if listener.node is node:
            return False
        return (
            not listener.is_public
            or self._client.cuts.quiet_since((node, listener.node)) is not None
        )

    def _await_answer(self, listener: Listener) -> None:
        """Waits while a new call gets no answer, until its timeout or a move of the run."""
        deadline = self._process.monotonic() + SILENCE / 2
        while self._is_silent(listener) and self._find() is listener:
            if self._process.monotonic() >= deadline:
                return
            self._process.wait_until(lambda: self._find() is not listener, RETRANSMIT_SECONDS)

    def _has_ended(self, session: _Session) -> bool:
        return not session.is_open or self._find() is not session.listener

    def _await_path(self, session: _Session) -> None:
        """Waits while the listener is paused or cut off, and raises if the session ends."""
        while self._is_silent(session.listener) and not self._has_ended(session):
            self._process.wait_until(lambda: self._has_ended(session), RETRANSMIT_SECONDS)
        self._check(session)

    def _request(self, session: _Session, size: float = 0.0) -> Objects:
        """Sends a request, and returns the folder when the listener has read it."""
        listener = session.listener
        self._move(self._client.link, listener.link, size, lambda: self._has_ended(session))
        self._await_path(session)
        return listener.objects

    def _answer(self, session: _Session, size: float = 0.0, queues: bool = False) -> None:
        if size <= SMALL and (session.is_idle or not queues):
            self._move(session.listener.link, self._client.link, size)
        else:
            self._process.wait(session.download(size), unless=lambda: self._has_ended(session))
        if session.frozen is not None:
            self._await_path(session)
        self._check(session)

    def _check(self, session: _Session) -> None:
        if self._has_ended(session):
            session.close()
            raise ConnectionError("the listener has ended the session")

    def mute(self, folder: str, stems) -> None:
        if self._session is not None:
            self._session.muted = Muted(folder, tuple(stems))

    def _is_followed(self, name: str) -> bool:
        return name.partition("/")[0] in self._follow.names

    def create(self, name: str, data: bytes) -> bool:
        self._hook("create", name, False)
        session = self._connected()
        self._request(session, self._client.weights.of(name, data))
        # A client knows its own object, if the answer to an earlier try was lost.
        if session.listener.create(session, name, data):
            self._unanswered.add(name)
        self._hook("create", name, True)
        self._answer(session)
        is_own = name in self._unanswered
        self._unanswered.discard(name)
        return is_own

    def get(self, name: str) -> bytes | None:
        self._hook("get", name, False)
        session = self._connected()
        if (
            self._is_followed(name)
            and (session.frozen or session.listener.objects).get(name) is None
        ):
            return None
        if name in session.unread:
            data, arrived = session.unread.pop(name)
            if not self._process.wait(arrived, unless=lambda: self._has_ended(session)):
                self._check(session)
        else:
            data = self._request(session).get(name)
            self._answer(session, self._client.weights.of(name, data), queues=True)
        self._hook("get", name, True)
        return data

    def names(self, folder: str) -> list[str]:
        self._hook("names", folder, False)
        session = self._connected()
        if self._is_followed(folder):
            return (session.frozen or session.listener.objects).names(folder)
        names = self._request(session).names(folder)
        self._answer(session, 16 * len(names), queues=True)
        return names

    def remove(self, names: Iterable[str]) -> None:
        for name in names:
            self._hook("remove", name, False)
            session = self._connected()
            self._request(session).remove([name])
            self._hook("remove", name, True)
            self._answer(session)

    def probe(self, name: str) -> bool:
        return True

    def free_bytes(self) -> int | None:
        self._answer(self._connected())
        free = self._client.free_bytes
        return None if free is None else int(free / self._client.weights.scale)
