"""One session with a listener: sends requests, and receives answers and changes in a thread.

The *listener* is the machine that serves a run's folder. It reports each change in the folders that
this client *follows*, whose names are kept in a local `View`, and it *pushes* some new objects
unasked. A session's messages take turns on one or more gRPC connections, its *lanes*.
"""

from __future__ import annotations

import io
import json
import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from itertools import count

import grpc

from thinwire.base.encryption import SECRET, SharedKey
from thinwire.base.forks import left_to_parent
from thinwire.base.network import is_loopback, is_own
from thinwire.base.text import brief
from thinwire.base.traffic import Traffic
from thinwire.errors import ConfigError, FrameError
from thinwire.transport.listener.access import FINGERPRINT, HELLO, PROOF, REPLY, TICKET, Lane
from thinwire.transport.listener.address import Address
from thinwire.transport.listener.lanes import Turns, in_turn
from thinwire.transport.listener.login import ClientLogin, OtherKey
from thinwire.transport.listener.messages import (
    METHOD,
    OPTIONS,
    SERVICE,
    Follow,
    Kind,
    Message,
    Muted,
    Outbox,
    counted,
    decrypted,
    encrypted,
    is_piece,
    pieces,
)
from thinwire.transport.listener.view import View

SILENCE = 30.0
"""Seconds without any message, after which a listener counts as gone."""
CHECK_INTERVAL = 0.25
"""The seconds between two checks of whether a pending call should be given up."""
MOVED = "the run has moved to another port"
DIALLING = (
    # Otherwise the channels of one process would share a failed connection, and its wait.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
)


class _Answer:
    """A pending answer; `kind` stays None if the session ends before the answer arrives."""

    def __init__(self) -> None:
        self.kind: Kind | None = None
        self.data, self.done = io.BytesIO(), threading.Event()


class Connection:
    """A session that several threads may use. Once it has ended, calls raise a ConnectionError.

    Args:
        address: the listener's address.
        key: the listener's shared key.
        follow: the changes and objects that the listener should push without being asked.
        changes: an event that is set whenever a name is added to the view.
        lanes: the number of TCP connections that the session uses.
        traffic: counts the session's messages; None if neither side should count them.
        has_moved: returns whether another port serves the run now, which ends the session.
        is_deputy: whether the address is another machine's peer port. Gradients reach such a port
            without a proxy, and so must this session.

    Attributes:
        trip: the seconds that the session's first request took.
        receiver: the thread that receives the listener's messages.

    Raises:
        ConnectionError: the listener cannot be reached.
        ConfigError: the listener has a different key, or a different protocol.
    """

    def __init__(
        self,
        address: Address,
        key: SharedKey,
        follow: Follow,
        changes: threading.Event,
        lanes: int = 1,
        traffic: Traffic | None = None,
        has_moved: Callable[[], bool] = bool,
        is_deputy: bool = False,
    ) -> None:
        self._has_moved = has_moved
        self._address, self._ahead, self._changes = address, follow.ahead, changes
        self._outbox, self._view, self._numbers = Outbox(), View(), count(1)
        self._pending: dict[int, _Answer] = {}  # The incomplete answers, by message number.
        self._unread: dict[str, _Answer] = {}  # The pushed objects that nobody has read, by name.
        self._muted = Muted()
        self._close_reason: str | None = None
        self._lock, self._pid = threading.RLock(), os.getpid()
        is_direct = is_deputy or _is_this_machine(address.host.strip("[]"))
        options = (*OPTIONS, *DIALLING, ("grpc.enable_http_proxy", int(not is_direct)))
        target = f"dns:///{address.target}"
        self._channels = [
            left_to_parent(grpc.insecure_channel(target, options)) for _ in range(lanes)
        ]
        methods = [channel.stream_stream(f"/{SERVICE}/{METHOD}") for channel in self._channels]
        secret = key.random(SECRET)
        # Each lane logs in with two calls. The listener refuses the first, and puts its reply into
        # the headers. The second has this client's proof, and then carries the messages.
        try:
            logins = [ClientLogin(key) for _ in methods]
            first_calls = [
                left_to_parent(call(iter(()), SILENCE / 2, metadata=((HELLO, login.hello),)))
                for call, login in zip(methods, logins, strict=True)
            ]
            proofs = [
                self._prove(key, logins[n], first_calls[n], Lane(secret, n, lanes, traffic is None))
                for n in range(lanes)
            ]
        except BaseException:
            self._close_channels()
            raise
        self._traffic = traffic or Traffic()
        outgoing = counted(self._outbox, self._traffic.send)
        session_key = SharedKey(secret, "the session's key")
        self._turns = Turns(encrypted(outgoing, session_key, b"up"), lanes)
        self._calls = [
            left_to_parent(call(self._turns.of(lane), metadata=proofs[lane]))
            for lane, call in enumerate(methods)
        ]
        self._last_message_at = start_time = time.monotonic()
        received = decrypted(in_turn(self._calls), session_key, b"down")
        self.receiver = threading.Thread(target=self._receive, args=(received,), daemon=True)
        self.receiver.start()
        try:
            self.ask(Kind.FOLLOW, address.folder, json.dumps(follow).encode())
        except BaseException:
            self.close()
            raise
        self.trip = time.monotonic() - start_time
        # The receiver waits on one lane at a time, and would not notice the end of another.
        for call in self._calls if lanes > 1 else ():
            call.add_callback(lambda: self.close("one of the session's connections has ended"))

    def _close_channels(self) -> None:
        for channel in self._channels:
            channel.close()

    def _prove(
        self, key: SharedKey, login: ClientLogin, refused: grpc.Call, lane: Lane
    ) -> tuple[tuple[str, bytes], ...]:
        """Waits for the end of a lane's first call, and returns the headers of its second."""
        has_ended = threading.Event()
        if refused.add_callback(has_ended.set):
            while refused.is_active() and not has_ended.wait(CHECK_INTERVAL):
                if self._has_moved():
                    raise ConnectionError(MOVED)
        headers = dict(refused.trailing_metadata() or ())
        if refused.code() == grpc.StatusCode.UNIMPLEMENTED:
            raise ConfigError(
                f"{self._address.target} is not a listener of this thinwire release: check the "
                "port, and install the same release on all machines"
            )
        if REPLY not in headers or TICKET not in headers:
            raise ConnectionError(_reason(refused))
        try:
            proof = login.prove(headers[REPLY], lane.admission())
        except OtherKey:
            raise ConfigError(
                f"the listener at {self._address.target} has another key, fingerprint "
                f"{brief(headers.get(FINGERPRINT))}; {key.name} has {key.fingerprint!r}. Copy the "
                "listener's key file to this machine, or use its current invitation"
            ) from None
        return (TICKET, headers[TICKET]), (PROOF, proof)

    def seconds_unheard(self) -> float:
        """Returns the seconds since the listener's last message."""
        return time.monotonic() - self._last_message_at

    def is_open(self) -> bool:
        """Returns whether the session is open, after closing it if the listener has gone silent."""
        if time.monotonic() - self._last_message_at > SILENCE:
            self.close(f"the listener has been silent for {SILENCE:g} s")
        elif self._has_moved():
            self.close(MOVED)
        return self._close_reason is None

    def close(self, reason: str = "the connection was closed") -> None:
        """Ends the session; does nothing in a forked child, which shares its socket."""
        if os.getpid() != self._pid:
            return
        with self._lock:
            self._close_reason = self._close_reason or reason
            for answer in self._pending.values():
                answer.done.set()
        self._outbox.close()
        self._turns.close()
        for call in self._calls:
            call.cancel()

    def ask(self, kind: Kind, name: str, data: bytes = b"") -> tuple[bool, bytes]:
        """Sends a request, and returns whether the answer is yes, and its data."""
        with self._lock:
            number = next(self._numbers)
            answer = self._pending[number] = _Answer()
        self._outbox.transfer(pieces(Message(kind, number, name, data)))
        return self._wait(answer)

    def mute(self, muted: Muted) -> None:
        """Tells the listener which objects not to push in this session."""
        if muted != self._muted:
            self._muted = muted
            # Queued as a transfer, since it must not come between the pieces of another request.
            stems = " ".join(muted.stems).encode()
            self._outbox.transfer(pieces(Message(Kind.MUTE, 0, muted.folder, stems)))

    def followed_names(self, folder: str) -> list[str]:
        """Returns the names in a followed folder, without a request."""
        with self._lock:
            return self._view.names(folder)

    def followed_object(self, name: str) -> tuple[bool, bytes]:
        """Returns the answer to GET in a followed folder; requests only objects not yet pushed."""
        with self._lock:
            if name not in self._view:
                return False, b""
            answer = self._unread.pop(name, None)
        return self.ask(Kind.GET, name) if answer is None else self._wait(answer)

    def _wait(self, answer: _Answer) -> tuple[bool, bytes]:
        while self.is_open() and not answer.done.wait(CHECK_INTERVAL):
            pass
        if answer.kind is None:
            raise ConnectionError(self._close_reason)
        data = answer.data.getvalue()
        if answer.kind == Kind.FAILED:
            error_number, reason = json.loads(data)
            text = f"{reason}, on the listener's machine"
            raise ConfigError(text) if error_number is None else OSError(error_number, text)
        return answer.kind == Kind.YES, data

    def _receive(self, received: Iterator[Message]) -> None:
        reason = "the listener has ended the session"
        try:
            for message in received:
                self._last_message_at = time.monotonic()
                self._traffic.receive(message.size)
                with self._lock:
                    self._handle_message(message)
        except grpc.RpcError as error:
            reason = _reason(error)
        except FrameError as error:
            reason = f"the listener's answer is invalid: {error}"
        finally:
            self.close(reason)
            self._close_channels()

    def _handle_message(self, message: Message) -> None:
        """Adds a piece to its answer, or applies a change to the view. The lock must be held."""
        kind, number, name, data = message
        if kind in (Kind.MORE, Kind.YES, Kind.NO, Kind.FAILED):
            answer = self._pending[number]
            if kind == Kind.FAILED:  # The error replaces any pieces that came before it.
                answer.data = io.BytesIO()
            answer.data.write(data)
            if kind != Kind.MORE:
                answer.kind = kind
                self._pending.pop(number).done.set()
        elif kind == Kind.GONE:
            self._view.discard(name)
            self._unread.pop(name, None)
        elif kind != Kind.PING:  # ADDED or COMING. Without data, the only suffix is "".
            for suffix in str(data, "ascii").split("\n"):
                self._view.add(name + suffix)
            if kind == Kind.COMING:
                self._unread[name] = self._pending[number] = _Answer()
                # Forget the oldest pushed objects beyond the limit; they can still be requested.
                while sum(not is_piece(unread_name) for unread_name in self._unread) > self._ahead:
                    del self._unread[next(iter(self._unread))]
            self._changes.set()


def _is_this_machine(host: str) -> bool:
    """Returns whether `host` is this machine, so that proxies must be bypassed.

    A proxy may be unable to reach this machine, or may take a loopback address to mean itself.
    """
    if host == "localhost" or is_loopback(host):
        return True
    # Check only if a proxy is set, since a host name costs a lookup.
    return any(name.lower().endswith("_proxy") for name in os.environ) and is_own(host)


def _reason(failed: grpc.Call) -> str:
    """Returns the last part of gRPC's long error message, such as "Connection refused"."""
    if failed.code() == grpc.StatusCode.DEADLINE_EXCEEDED:
        return "no answer"
    details = failed.details() or failed.code().name
    if "resol" in details:
        return "its name has no address"
    return re.sub(r" \(\d+\)$", "", details.rpartition(": ")[2])[:100]
