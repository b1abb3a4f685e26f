"""A worker's connection to a hub: the worker connects, and again when the hub comes back."""

from __future__ import annotations

import json
import os
import threading
from collections.abc import Callable, Iterator
from queue import SimpleQueue
from weakref import ref

import grpc
from torch import Tensor

from thinwire import version
from thinwire.algorithm.exchange.hub import HEAD, Head
from thinwire.algorithm.serialization.body import Reader
from thinwire.algorithm.serialization.frame import HEADER, Kind, address_of, peek_kind
from thinwire.algorithm.serialization.statistics import split_statistics
from thinwire.base.host import Bytes
from thinwire.errors import FrameError, TransportError
from thinwire.hub import protocol
from thinwire.hub.endpoint import Backoff, Call, Connection
from thinwire.hub.hub_pb2 import Beat, Hello, Leave, Up
from thinwire.hub.settings import Description
from thinwire.transport.ranks.base import CommStep

SIGN = 10.0
"""The most seconds between two heartbeats, whatever the hub asks for: while a relay buffers a
model, only they show the hub in time that this worker is there."""
GOODBYE = 10.0
"""Seconds that a worker that leaves waits for the hub to confirm it."""


class HubTransport:
    """Sends a worker's updates to a hub and returns the replies; none is lost or applied twice.

    It works in one process. In a forked child `leave` and `close` do nothing, so that an `atexit`
    or a `finally` that the child inherited does not close the parent's connection.

    Args:
        line: the connection to the hub; closed with this transport.
        worker: this worker's name.
        weight: this worker's weight.
        description: its settings and tensors.

    Attributes:
        sent: updates sent, without repetitions.
        acknowledged: how many of those the hub has answered.
        rounds: the run's rounds, as the hub last reported them; 0 from an older hub.
        model_bytes: bytes of the frame with the model that this worker received when it joined.
        statistics_up: the frame of running statistics that follows the next update, if any.
        statistics_down: the one that followed the model or the last reply, if any.
        reconnected: how often an update was sent again.
        on_update: is called with ("sent" or "acknowledged", sequence number).

    Raises:
        HubRefused, TransportError: it may not join, or the hub cannot be reached.
    """

    size = 0  # A worker does not know how many there are.

    def __init__(
        self, line: Connection, worker: str, weight: float, description: Description
    ) -> None:
        self.worker, self.weight = worker, weight
        self.rank = self.run = self.sequence = self.rounds = 0
        self.sent = self.acknowledged = self.reconnected = 0
        self.on_update: Callable[[str, int], None] = lambda what, sequence: None
        self._line, self._process = line, os.getpid()
        self._call: Call | None = None
        self._closed = self._joined = False
        self._beat: Heartbeat | None = None
        self._asked: Iterator[Bytes] = iter(())
        self._description = json.dumps(description)
        self.statistics_up = self.statistics_down = b""
        try:
            self._first = self._without_statistics(self._through(self._frame))
            self.version = head_of(self._first).version
        except BaseException:
            self.close()
            raise
        # It has joined: when it reconnects, it sends its name and run, but no description.
        self._description, self._joined = "", True
        self.model_bytes = len(self._first)

    def sendrecv(self, step: CommStep) -> list[Bytes]:
        """Sends the update and returns the hub's reply, even if the hub restarts meanwhile."""
        if not (step.sends or step.recvs):
            return []
        if self._forked:
            raise TransportError(
                f"worker {self.worker!r} joined the hub in process {self._process}, and this "
                f"process was forked from it: train in process {self._process}. For another "
                'worker, start a process with the method "spawn", and call thinwire.join in it'
            )
        if self._closed:
            raise TransportError("this worker has left its hub; make a new optimizer to join again")
        for post in step.sends:
            kind = peek_kind(post.frame)
            if kind == Kind.ALARM:
                self._alarm(bytes(post.frame))
            else:
                self._asked = iter([self._update(bytes(post.frame))])
        return [next(self._asked) for _ in step.recvs]

    def reduce(self, vector: Tensor) -> Tensor:
        """Raises a TransportError: a hub adds up nothing but updates."""
        raise TransportError("a hub has no all-reduce; use exchange=Hub()")

    def flush(self, patience: float | None = None) -> None:
        """Does nothing: `sendrecv` returns only when the hub has replied."""

    def leave(self) -> None:
        """Tells the hub that this worker leaves, and closes the connection."""
        if self._call is not None and not self._forked:
            self._call.send(Up(leave=Leave()))
            self._call.finish(GOODBYE)
        self.close()

    def close(self) -> None:
        """Closes the connection without notice, as a crash would."""
        self._closed = True
        if not self._forked:
            self._hang_up()

    @property
    def _forked(self) -> bool:
        return os.getpid() != self._process

    def take_model(self) -> memoryview:
        """Returns the bytes of the float32 model that the hub sent on joining, and forgets them."""
        model, self._first = self._first[HEADER + HEAD :], memoryview(b"")
        return model

    def _update(self, frame: bytes) -> memoryview:
        sequence, tries = address_of(frame).round, 0
        frame, self.statistics_up = frame + self.statistics_up, b""

        def attempt() -> memoryview:
            nonlocal tries
            self.reconnected += tries > 0
            tries += 1
            pieces = protocol.pieces(frame, base=self.version, whole=protocol.SHORT_BYTES)
            self._stream.send(*(Up(piece=piece) for piece in pieces))
            return self._frame()

        self.sent += 1
        self.on_update("sent", sequence)
        answer = self._without_statistics(self._through(attempt))
        self.acknowledged += 1
        self.sequence = sequence + 1
        self.on_update("acknowledged", sequence)
        self.version = head_of(answer).version
        return answer

    def _without_statistics(self, reply: memoryview) -> memoryview:
        """Returns the first frame of a reply, and keeps the one behind it in `statistics_down`."""
        first, behind = split_statistics(reply)
        self.statistics_down = bytes(behind)
        return first

    def _alarm(self, frame: bytes) -> None:
        """Reports a NaN to the hub if it is there; this worker raises the error in any case."""
        try:
            if self._call is None:
                self._connect()
            self._stream.send(Up(piece=next(protocol.pieces(frame, base=self.version))))
            self._frame()
        except grpc.RpcError:
            pass
        finally:
            self._hang_up()

    def _through(self, coroutine: Callable[[], memoryview]) -> memoryview:
        """Calls this with an open stream, and again with a new one if the connection breaks.

        Raises:
            HubRefused, TransportError: the hub refuses, or cannot be reached.
        """
        waits = Backoff(self._line.endpoint, self._joined, self.worker)
        while True:
            try:
                if self._call is None:
                    self._connect()
                    waits.found()
                return coroutine()
            except grpc.RpcError as error:
                still = 0.0 if self._beat is None else self._stream.still
                self._hang_up()
                waits.after(error, still)
            except BaseException:
                # The reply that may still arrive on this stream is not to the next update.
                self._hang_up()
                raise

    def _connect(self) -> None:
        """Opens a stream and sends the hello; tries once."""
        call = self._call = self._line.train()
        hello = Hello(
            protocol=version.COMPATIBILITY, release=version.__version__, worker=self.worker,
            weight=self.weight, description=self._description, run=self.run,
        )  # fmt: skip
        call.send(Up(hello=hello))
        welcome = call.recv().welcome
        self.rank, self.run, self.sequence = welcome.number, welcome.run, welcome.sequence
        self.rounds = max(self.rounds, welcome.rounds)
        # A hub with a long timeout expects slow lines, and they are slow in both directions.
        call.silence = max(call.silence, 8 * welcome.beat)
        self._beat = Heartbeat(call.messages, min(SIGN, welcome.beat), self)

    @property
    def _stream(self) -> Call:
        assert self._call is not None
        return self._call

    def _frame(self) -> memoryview:
        # One growing buffer: a list of pieces, joined, would hold a whole model twice.
        frame = bytearray()
        while True:
            piece = self._stream.recv().piece
            frame += piece.data
            if piece.last:
                self.rounds = max(self.rounds, piece.rounds)
                return memoryview(frame)

    def _hang_up(self) -> None:
        if self._beat is not None:
            self._beat.stop()
            self._beat = None
        if self._call is not None:
            self._call.cancel()
            self._call = None
        self._line.hang_up()


class Heartbeat:
    """Sends beats while the worker computes, so that the hub knows that it is still there.

    Args:
        messages: the queue of messages that the stream sends.
        every: seconds from one beat to the next.
        owner: the worker's transport; if it is garbage-collected, the stream ends.
    """

    def __init__(self, messages: SimpleQueue[Up | None], every: float, owner: HubTransport) -> None:
        self._words, self._every, self._stopped = messages, max(0.05, every), threading.Event()
        self._owner = ref(owner, lambda _: messages.put(None))
        threading.Thread(target=self._run, daemon=True, name="thinwire-beat").start()

    def stop(self) -> None:
        """Stops the beats."""
        self._stopped.set()

    def _run(self) -> None:
        while not self._stopped.wait(self._every):
            if self._owner() is None:
                return
            self._words.put(Up(beat=Beat()))


def head_of(frame: Bytes) -> Head:
    """Returns the head of an ANCHOR frame.

    Raises:
        FrameError: it is no ANCHOR frame.
    """
    if len(frame) < HEADER + HEAD or peek_kind(frame) != Kind.ANCHOR:
        raise FrameError("the hub's reply is not a model")
    return Head.read(Reader(frame[HEADER:], "frame from the hub"))
