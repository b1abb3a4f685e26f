"""The hub's side of a stream: it checks the worker, and replies to updates once they are saved."""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import grpc
from google.protobuf.message import DecodeError

from thinwire.algorithm.exchange.consensus import sender_version
from thinwire.algorithm.serialization.frame import address_of
from thinwire.algorithm.serialization.statistics import (
    Layers,
    max_statistics_bytes,
    split_statistics,
    unseal_layers,
)
from thinwire.base.host import Bytes
from thinwire.base.warning import log_warning
from thinwire.errors import FrameError
from thinwire.hub import protocol
from thinwire.hub.access import AccessControl
from thinwire.hub.alike import Alike
from thinwire.hub.core import UpdateRequest, repeats
from thinwire.hub.executor import CoreExecutor
from thinwire.hub.hub_pb2 import (
    Down,
    Hello,
    Piece,
    SettingsReply,
    SettingsRequest,
    StatusReply,
    StatusRequest,
    Welcome,
)
from thinwire.hub.hub_pb2_grpc import HubServicer
from thinwire.hub.journal import Record
from thinwire.hub.metrics import HubMetrics
from thinwire.hub.protocol import RejectCode, Rejected, one_line
from thinwire.hub.settings import Description, difference, read_description
from thinwire.hub.state import MOST_MEMBERS
from thinwire.hub.statistics import read_layout
from thinwire.version import COMPATIBILITY, __version__, release_of

FIRST_WORD = 20.0
"""Seconds within which a new stream must send its hello."""
LONGEST_NAME = 128
SIGN = 10.0
"""Seconds after which a worker that the hub has sent nothing gets a sign of life."""


async def handshake(word: Awaitable[Any]) -> Hello:
    """Returns a stream's hello.

    Args:
        word: the stream's first message, or its end.

    Raises:
        Rejected: no hello comes, or it is of another version.
    """
    try:
        first = await asyncio.wait_for(word, FIRST_WORD)
    except TimeoutError:
        first = grpc.aio.EOF
    if first is grpc.aio.EOF:
        raise Rejected(RejectCode.ORDER, "a worker's first message must be a hello, and none came")
    if first.WhichOneof("said") != "hello":
        raise Rejected(
            RejectCode.ORDER, "a worker's first message must be a hello, and this one was another"
        )
    check_release(first.hello)
    hello: Hello = first.hello
    return hello


def check_release(caller: Hello | SettingsRequest) -> None:
    """Raises a Rejected if the caller has another release of thinwire, or other frames."""
    theirs = sender_version({"release": caller.release or "0.1.0"})
    if release_of(theirs) != release_of(__version__) or caller.protocol != COMPATIBILITY:
        raise Rejected(
            RejectCode.VERSION,
            f"the worker has thinwire {theirs}, and this hub has {__version__}. Install the same "
            "version on both sides",
        )


def check_hello(hello: Hello, description: Description) -> None:
    """Raises a Rejected unless name and weight are valid, and settings and tensors the hub's.

    Args:
        hello: the worker's first message.
        description: the hub's settings and tensors.
    """
    name = hello.worker
    if not 0 < len(name) <= LONGEST_NAME or not name.isprintable():
        raise Rejected(
            RejectCode.ORDER, f"a worker's name must be 1 to {LONGEST_NAME} printable characters"
        )
    if not 1e-6 <= hello.weight <= 1e12:
        raise Rejected(
            RejectCode.SETTINGS,
            f"a worker's weight must lie in [1e-6, 1e12]; this one is {hello.weight}",
        )
    if not hello.description:
        return
    try:
        found = difference(description, read_description(hello.description))
    except (ValueError, RecursionError) as error:
        raise Rejected(
            RejectCode.SETTINGS, f"the settings that worker {name!r} sent cannot be read: {error}"
        ) from None
    if found is not None:
        why = RejectCode.SETTINGS if found[0] == "settings" else RejectCode.MODEL
        raise Rejected(why, f"worker {name!r} differs from the hub: {found[1]}")


@dataclass(eq=False)
class Session:
    """A worker's place on the hub, which one stream holds.

    Args:
        name: the worker's name.
        task: the task that serves the stream.
        busy: whether the worker waits for a reply to an update.
        ends: why the hub has ended the stream, once it has.
        context: the stream's gRPC context, once the worker has joined.
        written: when something was last sent on it, seconds.
        sign: the task that sends a sign of life.
    """

    name: str
    task: asyncio.Task[Any]
    busy: bool = False
    ends: tuple[RejectCode, str] | None = None
    context: Any = None
    written: float = 0.0
    sign: asyncio.Task[None] | None = None

    async def unsigned(self) -> None:
        """Returns when no sign of life is being sent: a stream takes one message at a time."""
        if self.sign is not None:
            await self.sign
            self.sign = None


async def _sign(context: Any) -> None:
    # An empty piece adds nothing to the reply that follows it. If the stream has ended meanwhile,
    # the task that reads from it finds out.
    with suppress(Exception):
        await context.write(Down(piece=Piece()))


class Sessions:
    """All places that are held, by the names of their workers."""

    def __init__(self) -> None:
        self._held: dict[str, Session] = {}
        self._nameless: set[Session] = set()

    @contextmanager
    def nameless(self) -> Iterator[None]:
        """Lets `close` end this task's stream, for the body of a `with` statement."""
        session = _of_task("")
        self._nameless.add(session)
        try:
            with _ended(session):
                yield
        finally:
            self._nameless.discard(session)

    @contextmanager
    def held(self, name: str) -> Iterator[Session]:
        """Takes a worker's place for this task's stream, for the body of a `with` statement.

        Raises:
            Rejected: the hub has ended the stream, for the given reason.
        """
        # The core runs the earlier stream's requests before those of this one, and a stream that is
        # cancelled makes no more.
        self.end(
            name,
            RejectCode.ORDER,
            f"a later connection of {name!r} has taken this worker's place on the hub; is another "
            "process of that name running?",
        )
        session = self._held[name] = _of_task(name)
        try:
            with _ended(session):
                yield session
        finally:
            if self._held.get(name) is session:
                del self._held[name]

    def end(self, name: str, why: RejectCode, sentence: str) -> None:
        """Ends the stream that holds a place, if one does, with this refusal."""
        session = self._held.get(name)
        if session is not None:
            session.ends = why, sentence
            session.task.cancel()

    def end_soon(
        self, loop: asyncio.AbstractEventLoop, name: str, why: RejectCode, sentence: str
    ) -> None:
        """Does the same as `end` from another thread; refusals until then give this reason, too."""
        session = self._held.get(name)
        if session is not None:
            session.ends = why, sentence
            loop.call_soon_threadsafe(self._cancel, session)

    def close(self, why: RejectCode, sentence: str) -> None:
        """Ends every stream that does not wait for a reply."""
        for session in (*self._held.values(), *self._nameless):
            if not session.busy:
                session.ends = why, sentence
                session.task.cancel()

    def sign(self, now: float) -> None:
        """Sends a sign of life on each stream where nothing was sent for a while.

        An update may be on its way for minutes, in a relay that buffers. A worker's gRPC gives up
        a connection on which nothing arrives for half a minute.
        """
        for session in self._held.values():
            if session.context is None or session.busy or now - session.written < SIGN:
                continue
            if session.sign is None or session.sign.done():
                session.written = now
                session.sign = asyncio.create_task(_sign(session.context))

    def _cancel(self, session: Session) -> None:
        if self._held.get(session.name) is session:
            session.task.cancel()


def _of_task(name: str) -> Session:
    task = asyncio.current_task()
    assert task is not None
    return Session(name, task)


@contextmanager
def _ended(session: Session) -> Iterator[None]:
    """If the hub has closed this connection, raises `Rejected` with the reason."""
    try:
        yield
    except (asyncio.CancelledError, Rejected):
        if session.ends is None:
            raise
        raise Rejected(*session.ends) from None


FEWEST = 1024
"""Workers whose allowance is kept before any is forgotten."""


class RateLimiter:
    """Limits how many updates a worker sends in a second; a new stream does not reset that.

    Args:
        rate: updates in a second; None for any number.
    """

    def __init__(self, rate: float | None) -> None:
        self.rate = rate
        self._left: dict[str, tuple[float, float]] = {}
        self._most = FEWEST

    def spend(self, name: str, now: float) -> None:
        """Counts an update of a worker that has joined.

        Args:
            name: the worker's name.
            now: seconds.

        Raises:
            Rejected: it comes too soon, and is not counted.
        """
        if self.rate is None:
            return
        left, last = self._left.get(name, (self.rate, now))
        left = self._grown(left, last, now) - 1.0
        if left < -1.0:
            raise Rejected(
                RejectCode.LIMIT, f"worker {name!r} sends more than {self.rate} updates a second"
            )
        self._left[name] = left, now
        if len(self._left) > self._most:
            self._forget(now)

    def _grown(self, left: float, last: float, now: float) -> float:
        assert self.rate is not None
        return min(max(1.0, self.rate), left + (now - last) * self.rate)

    def _forget(self, now: float) -> None:
        """Drops workers that may send as many as a new one: over a year many come and go."""
        assert self.rate is not None
        self._left = {
            name: (left, last)
            for name, (left, last) in self._left.items()
            if self._grown(left, last, now) < self.rate
        }
        self._most = max(FEWEST, 2 * len(self._left))


LOG = logging.getLogger("thinwire.hub")
GOING = "the hub is shutting down; connect again when it is up"
Context = Any
"""A `grpc.aio.ServicerContext`; grpc has no types."""
Method = Callable[[Any, Any, Context], Awaitable[Any]]


def _refusing(method: Method) -> Method:
    """Turns a `Rejected` into its gRPC status, after one line in the log; the hub stays up."""

    async def guarded(self: Service, request: Any, context: Context) -> Any:
        try:
            self.entry.admit(context.invocation_metadata() or (), context.auth_context())
            try:
                return await method(self, request, context)
            except DecodeError:
                raise Rejected(
                    RejectCode.ORDER, "this message does not belong to the hub's protocol"
                ) from None
        except Rejected as refused:
            code, sentence = refused.why.value, one_line(refused.sentence)
            self.meter.refusals[code] += 1
            who = context.peer()
            if refused.worker and repr(refused.worker) not in sentence:
                who = f"worker {refused.worker!r}, {who}"
            log_warning("refused", "refused (%s) %s: %s", code, who, sentence, log=LOG)
            await context.abort(getattr(grpc.StatusCode, code), sentence)

    return guarded


class Service(HubServicer):
    """Serves the workers' streams with one core.

    Args:
        turns: runs requests to the core.
        entry: which callers the hub accepts.
        description: the hub's settings and tensors.
        bound: the most bytes of an update's frame.
        rate: updates a worker may send in a second; None for any number.
        alike: compares workers with each other.

    Attributes:
        house: returns a status's figures of the hub's machine.
    """

    def __init__(
        self,
        turns: CoreExecutor,
        entry: AccessControl,
        description: Description,
        bound: int,
        rate: float | None,
        alike: Alike,
    ) -> None:
        self._alike = alike
        self.turns, self.core, self.entry = turns, turns.core, entry
        self.description, self.bound = description, bound
        self.meter = HubMetrics(time.monotonic())
        self.closing = asyncio.Event()
        self.house: Callable[[], dict[str, Any]] = dict
        self._sessions, self._rates = Sessions(), RateLimiter(rate)
        self._settings = json.dumps(description["settings"])

    @_refusing
    async def Settings(self, request: SettingsRequest, context: Context) -> SettingsReply:
        """Sends the settings that a worker adopts."""
        check_release(request)
        return SettingsReply(settings=self._settings)

    @_refusing
    async def Status(self, request: StatusRequest, context: Context) -> StatusReply:
        """Sends the hub's status."""
        return StatusReply(status=json.dumps(await self.figures()))

    async def figures(self) -> dict[str, Any]:
        """Returns the hub's status, as plain data."""
        figures = await self.turns.do(lambda: (self._figures(), ()), changes=False)
        return {**figures, **self.house()}

    def _figures(self) -> dict[str, Any]:
        core, commits = self.core, self.turns.commits
        return {
            "thinwire": __version__,
            **self.meter.status(core.state, time.monotonic(), core.run, core.spans.d),
            "commits": commits.batches,
            "committed": commits.records,
            "closing": self.closing.is_set(),
        }

    @_refusing
    async def Train(self, requests: Any, context: Context) -> None:
        """Serves one worker until it leaves, is lost or refused; reads from the context alone."""
        with self._sessions.nameless():
            hello = await handshake(context.read())
        try:
            self._check(hello)
            # From here on the worker's earlier stream changes nothing more: the number and the
            # model that this one receives stay right while they are sent.
            with self._sessions.held(hello.worker) as session:
                await self._enter(hello, context)
                await self._serve(session, context)
        except Rejected as refused:
            refused.worker = hello.worker
            raise

    def _check(self, hello: Hello) -> None:
        if self.closing.is_set():
            raise Rejected(RejectCode.AGAIN, GOING)
        check_hello(hello, self.description)
        if hello.description:
            about = json.loads(hello.description)
            self._alike.check_frozen(hello.worker, about.get("frozen"))
            self._alike.keep_files(about.get("files"))
            return
        if hello.run != self.core.run:
            raise Rejected(
                RejectCode.RUN,
                f"worker {hello.worker!r} belongs to another run than this hub's; call "
                "thinwire.join again",
            )
        if hello.worker not in self.core.state.members:
            raise Rejected(
                RejectCode.RUN,
                f"worker {hello.worker!r} was away for so long that the hub has forgotten it: the "
                f"hub remembers the last {MOST_MEMBERS} workers. Call thinwire.join again",
            )

    async def _enter(self, hello: Hello, context: Context) -> None:
        name, joins, core = hello.worker, bool(hello.description), self.core
        owner = self.entry.owner(context.auth_context())

        layout = read_layout(json.loads(hello.description).get("statistics")) if joins else None

        def enter() -> tuple[tuple[int, int, list[Bytes], bool], list[Record]]:
            member, record = core.join(name, hello.weight, time.monotonic(), owner)
            model, laid_out = [core.whole(member.number)] if joins else [], core.lay_out(layout)
            if core.state.statistics.fits(layout):
                # Even without a layer, this frame tells the worker that it may send its own.
                model.append(core.statistics(0))
            if not joins:
                core.back(member.number)
            joined = member.number, member.sequence, model, record is not None
            return joined, [each for each in (record, laid_out) if each]

        # A crash must not undo what the worker receives here.
        number, sequence, model, news = await self.turns.do(enter)
        LOG.info("worker %r has joined%s, number %d", name, "" if news else " again", number)
        if core.live > core.room:
            log_warning(
                "low-resources",
                "%d workers are connected, and there is memory for the residuals of %d: the "
                "others are sent the whole model in each round; start the hub again with more "
                "--memory",
                core.live, core.room, log=LOG,
            )  # fmt: skip
        beat = core.timeout / 4
        welcome = Welcome(number=number, sequence=sequence, run=core.run, beat=beat)
        welcome.rounds = core.state.rounds
        await context.write(Down(welcome=welcome))
        if joins:
            self.meter.joined(name, sum(map(len, model)))
            await send(model, context, partial(self._mark_seen, name))

    def _mark_seen(self, name: str) -> None:
        # While the hub sends, it does not read the worker's beats. That the worker takes the pieces
        # is as good a sign.
        self.core.last_seen[name] = time.monotonic()

    async def _serve(self, session: Session, context: Context) -> None:
        name, size, anew = session.name, 0, True
        parts: list[bytes] = []
        mark_seen = partial(self._mark_seen, name)
        sizes = self.core.state.statistics.sizes
        bound = self.bound + (max_statistics_bytes(sizes) if sizes else 0)
        session.context, session.written = context, time.monotonic()
        while not self.closing.is_set() and (up := await context.read()) is not grpc.aio.EOF:
            kind, now = up.WhichOneof("said"), time.monotonic()
            self.core.last_seen[name] = now
            if kind == "beat":
                continue
            if kind == "leave":
                session.context = None  # The worker only waits for the end: no more signs of life.
                if await self.turns.do(lambda: self._leave([name])):
                    LOG.info("worker %r leaves", name)
                return
            if kind != "piece":
                raise Rejected(
                    RejectCode.ORDER,
                    f"worker {name!r} sent a message that is not allowed at this point",
                )
            piece = up.piece
            data, last = piece.data, piece.last  # Each look at a message's bytes copies them.
            n = len(data)
            if n < protocol.LEAST_BYTES and not last:
                raise Rejected(
                    RejectCode.FRAME,
                    f"worker {name!r} sent a piece of {n} bytes that does not end its frame; such "
                    f"pieces must have at least {protocol.LEAST_BYTES}",
                )
            parts.append(data)
            size += n
            if size > bound:
                raise Rejected(
                    RejectCode.LIMIT,
                    f"worker {name!r} sent more than the {bound} bytes that an update can have",
                )
            if not last:
                continue
            (frame, behind), up_bytes = split_statistics(b"".join(parts)), size
            parts, size = [], 0
            layers = _layers_behind(frame, behind, sizes, name) if behind else None
            # An update that comes again because the reply was lost was counted the first time.
            if not (anew and self._repeats(frame, name)):
                self._rates.spend(name, now)
            anew = False
            session.busy = True
            taken = await self.turns.update(UpdateRequest(name, piece.base, frame, now, layers))
            self.meter.answered(name, up_bytes, taken, now)
            self._alike.note_update(name, frame)
            await session.unsigned()
            await send(taken.reply, context, mark_seen, self.core.state.rounds)
            session.busy, session.written = False, time.monotonic()
        if self.closing.is_set():
            raise Rejected(RejectCode.AGAIN, GOING)
        LOG.info("worker %r has lost its connection", name)

    def _repeats(self, frame: bytes, name: str) -> bool:
        member = self.core.state.members.get(name)  # None where it was lost and then forgotten.
        return member is not None and repeats(frame, member)

    def sign(self, now: float) -> None:
        """Sends a sign of life to workers that were sent nothing for a while."""
        self._sessions.sign(now)

    def lost(self, now: float) -> tuple[list[str], list[Record]]:
        """Marks silent workers as gone; returns their names, and records for the journal.

        It must run as a request to the core. The hub ends the stream of a silent worker with a
        status that makes it join again by itself, if it is still there.
        """
        names, loop = self.core.tick(now), self.turns.commits.loop
        for name in names:
            why = (
                f"the hub received nothing from worker {name!r} for {self.core.timeout:g} s; the "
                "worker has to join again"
            )
            self._sessions.end_soon(loop, name, RejectCode.AGAIN, why)
        return self._leave(names)

    def _leave(self, names: list[str]) -> tuple[list[str], list[Record]]:
        records = {name: self.core.leave(name) for name in names}
        left = {name: record for name, record in records.items() if record is not None}
        return list(left), list(left.values())

    def close_streams(self) -> None:
        """Ends every stream, once it has its reply, with the reason that the hub shuts down."""
        self.closing.set()
        self._sessions.close(RejectCode.AGAIN, GOING)


def _layers_behind(frame: bytes, behind: bytes, sizes: Sequence[int], name: str) -> Layers:
    """Returns the running statistics that follow a worker's update; raises a Rejected if broken."""
    try:
        at = address_of(frame)
        return unseal_layers(behind, sizes, at.run, at.round, at.rank)
    except FrameError as error:
        why = f"worker {name!r} sent no valid statistics behind its update: {error}"
        raise Rejected(RejectCode.FRAME, why) from None


async def send(
    parts: Sequence[Bytes],
    context: Context,
    taken: Callable[[], None] = lambda: None,
    rounds: int = 0,
) -> None:
    """Writes a frame, given in parts, in pieces.

    Args:
        parts: of the frame.
        context: of the stream.
        taken: is called after each piece, that is, when the peer has taken the earlier ones.
        rounds: of the run.
    """
    for piece in protocol.pieces(*parts):
        piece.rounds = rounds
        await context.write(Down(piece=piece))
        taken()
