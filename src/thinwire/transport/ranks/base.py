"""The requests that a round makes, to send and to receive frames, and what a transport must do."""

from __future__ import annotations

from collections import deque
from collections.abc import Generator
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from torch import Tensor

from thinwire.base.host import Bytes


@dataclass(frozen=True)
class Send:
    """A frame to send to one rank.

    Args:
        to: the receiving rank; a frame to oneself never touches the network.
        frame: the bytes.
        max_bytes: the most bytes that a frame of this kind can have, as in the receiver's `Recv`.
        forwarded: whether another rank made the frame, and this one only passes it on.
    """

    to: int
    frame: Bytes
    max_bytes: int
    forwarded: bool = False


@dataclass(frozen=True)
class Recv:
    """A request for the next frame from one rank, of at most `max_bytes` bytes.

    A transport that gives up on a frame returns an empty one; most raise an error instead.

    Args:
        source: the sending rank.
        max_bytes: the most bytes that a frame of this kind can have.
        forward_to: the rank to which this frame is sent next, as `forwarded`. A transport may pass
            it on while it arrives, and that send is then done.
        throttled: whether the sender is never more than a few frames ahead of what it has received,
            so that it fills no queue when it is asked early.
    """

    source: int
    max_bytes: int
    forward_to: int | None = None
    throttled: bool = False


@dataclass(frozen=True)
class CommStep:
    """Frames to send and to receive; the result is the received ones, in the order of `recvs`.

    Sends are not waited for, so that the next piece can be encoded while this one is on the wire.

    Args:
        sends: frames to start sending.
        recvs: frames to wait for; where frames are large, a transport asks for them in this order.
        upcoming: frames that later steps will receive, in order. A transport may ask for them now,
            so that no sender has to wait. A hint only: results do not depend on it.
        departed: ranks that have stopped; nobody waits until frames to them have left.
        shares: the weight of each rank's update in this round, for observers; transports ignore it.
        flush: whether to wait first until the frames of earlier steps have left, which frees their
            memory. Only for frames that do not go in a circle. Results do not depend on it.
    """

    sends: tuple[Send, ...] = ()
    recvs: tuple[Recv, ...] = ()
    upcoming: tuple[Recv, ...] = ()
    departed: tuple[int, ...] = ()
    shares: tuple[float, ...] = ()
    flush: bool = False


@dataclass(frozen=True)
class AllReduceOp:
    """A request to sum a vector over all ranks with the backend's all-reduce, in any order.

    The transport owns the vector from then on, and may write the sum into it.
    """

    vector: Tensor


GroupOp = CommStep | AllReduceOp
"""A request to the ranks of a group: frames to exchange, or an all-reduce."""


@dataclass(frozen=True)
class SiteOp:
    """A request to the ranks of this site, which hold one replica together.

    Args:
        op: the request; ranks in it are numbered within the site.
    """

    op: GroupOp


CommOp = GroupOp | SiteOp
"""The requests that a round yields."""

CommResult = list[Bytes] | Tensor
"""The answers that a round gets back: the frames of a `CommStep`, or an `AllReduceOp`'s sum."""

type CommCoroutine[R] = Generator[CommOp, CommResult, R]
"""Code that communicates: it yields requests, receives their answers, and returns an R."""


def sendrecv(
    sends: tuple[Send, ...] = (), recvs: tuple[Recv, ...] = (), upcoming: tuple[Recv, ...] = ()
) -> CommCoroutine[list[Bytes]]:
    """Yields one step and returns its frames; sends start at once, and are not waited for."""
    frames = yield CommStep(sends, recvs, upcoming)
    assert isinstance(frames, list)
    return frames


def at_site[R](coroutine: CommCoroutine[R]) -> CommCoroutine[R]:
    """Runs a coroutine among the ranks of this site; it need not know that there are others."""
    try:
        op = next(coroutine)
        while True:
            assert not isinstance(op, SiteOp)
            op = coroutine.send((yield SiteOp(op)))
    except StopIteration as stop:
        result: R = stop.value
        return result
    finally:
        coroutine.close()


@runtime_checkable
class Transport(Protocol):
    """Moves frames between ranks; it knows nothing of tensors, rounds or algorithms."""

    rank: int
    size: int

    def sendrecv(self, step: CommStep) -> list[Bytes]:
        """Starts all sends, waits for all receives, and returns the frames in the order of `recvs`.

        Raises:
            PeerLost: the connection to a rank broke.
            RoundTimeout: a rank did not send in time.
            FrameError: a frame announces more bytes than its bound.
        """
        ...

    def reduce(self, vector: Tensor) -> Tensor:
        """Returns the sum of `vector` over all ranks, perhaps written into `vector`."""
        ...

    def flush(self, patience: float | None = None) -> None:
        """Waits until all frames have been sent.

        Args:
            patience: the most seconds to wait; None for the same limit as elsewhere.
        """
        ...


class Alone:
    """The transport of a single worker, so that the same program runs without a group."""

    rank = 0
    size = 1

    def __init__(self) -> None:
        self._own: deque[Bytes] = deque()

    def sendrecv(self, step: CommStep) -> list[Bytes]:
        """Returns the frames that the worker has sent to itself."""
        self._own.extend(post.frame for post in step.sends)
        return [self._own.popleft() for _ in step.recvs]

    def reduce(self, vector: Tensor) -> Tensor:
        """Returns a copy of the vector, which is the whole sum."""
        return vector.clone()

    def flush(self, patience: float | None = None) -> None:
        """Does nothing: frames to oneself have arrived."""
