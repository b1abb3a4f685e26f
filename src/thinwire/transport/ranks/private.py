"""Frames between workers, encrypted and authenticated by a key that all of them hold.

Before its first frames each worker sends 16 random bytes to all others. The hash of them all is the
session, so frames of an earlier run fit no later one. Every frame is bound to the session, its
sender, each of its receivers, and its number among the frames between the two. A frame for several
receivers is encrypted once; FORMAT.md in `algorithm/serialization/` defines its bytes.
"""

from __future__ import annotations

import logging
import struct
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING

import torch.distributed as dist
from torch import Tensor

from thinwire.base.encryption import SharedKey, encrypted_size, read_key_file
from thinwire.base.host import Bytes
from thinwire.errors import ConfigError, FrameError
from thinwire.transport.ranks.base import Alone, CommStep, Recv, Send, Transport
from thinwire.transport.ranks.emulated import Paced

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

LOG = logging.getLogger("thinwire")
MAGIC = b"tk"
_HEAD = struct.Struct("<2sBxIQ")
HEAD = _HEAD.size
"""The size of every encrypted frame's header: magic, version, receiver count, total length."""
VERSION = 1
RECEIVER = 8
"""Bytes for each receiver: its rank in 16 bits above the number of the frame in 48."""
NO_SUMS = (
    "{} leaves sums to the engine of torch.distributed, which sends the vectors unencrypted; with "
    "a key leave out exchange=, and the default is taken"
)
NO_SESSION = bytes(32)
HELLO = 16
"""The number of random bytes that each worker sends before its first frames."""
HELLO_BOUND = 1 << 26
"""The `max_bytes` of a hello, the same as for the first frame of a worker without a key, since
both sides must cut frames alike."""


def encrypted_length(head: Bytes) -> int:
    """Returns the length of a whole encrypted frame, given its first `HEAD` bytes.

    Raises:
        FrameError: these bytes are not the start of such a frame.
    """
    if len(head) < HEAD or head[:2] != MAGIC:
        raise FrameError("it is not encrypted; give all workers the same key=")
    _, version, _, n = _HEAD.unpack_from(head)
    if version != VERSION:
        raise FrameError(
            f"it is encrypted as in version {version}, but this thinwire uses {VERSION}. Install "
            "the same version on every rank"
        )
    return int(n)


Framing = tuple[int, Callable[[Bytes], int]]
"""The size of every frame's header in bytes, and a function that reads the length from it."""
ENCRYPTED: Framing = HEAD, encrypted_length


@dataclass(frozen=True)
class Private:
    """A process group whose frames are encrypted and authenticated: `LocalSGD(group=Private(...))`.

    All workers need a copy of one key file, which `thinwire key run.key` makes.

    Args:
        group: the process group, a mesh of one dimension, a `Paced` or a `Transport`; None for the
            default process group.
        key: the key file.

    Raises:
        ConfigError: the file holds no key, or `cryptography` is not installed.

    Example:
        >>> import thinwire as tw
        >>> optimizer = tw.LocalSGD(  # doctest: +SKIP
        ...     model, inner, group=tw.Private(None, key="run.key"), **tw.qsparse_local_sgd()
        ... )
    """

    group: dist.ProcessGroup | DeviceMesh | Paced | Transport | None
    key: str | Path
    _shared: SharedKey = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        if hasattr(self.group, "min_replicas"):
            raise ConfigError("an elastic group takes the key itself: Quorum(..., key=...)")
        object.__setattr__(self, "_shared", read_key_file(self.key))

    def over(self, transport: Transport | None, header: int) -> PrivateTransport:
        """Returns the transport that encrypts frames.

        Args:
            transport: moves the encrypted frames; it gets their length from `encrypted_length`.
            header: the number of bytes that start every frame.
        """
        if transport is None or (self.group is None and isinstance(transport, Alone)):
            raise ConfigError("there is no process group; call dist.init_process_group first")
        if transport.rank == 0:
            LOG.info(
                "frames between the %d workers are encrypted and authenticated (%s, fingerprint "
                "%s). Not private: the store of torch.distributed, with addresses and ranks, and "
                "the sizes and times of frames",
                transport.size, self._shared.name, self._shared.fingerprint,
            )  # fmt: skip
        return PrivateTransport(self._shared, transport, header)


class PrivateTransport:
    """Encrypts the frames that another transport moves.

    Args:
        key: the key that all ranks hold.
        carrier: moves the encrypted frames.
        header: the number of bytes that start every frame; what follows them is aligned in memory.
    """

    def __init__(self, key: SharedKey, carrier: Transport, header: int = 0) -> None:
        self.rank, self.size = carrier.rank, carrier.size
        self._key, self._carrier, self._header = key, carrier, header
        self._session = NO_SESSION
        self._sent: Counter[int] = Counter()
        self._received: Counter[int] = Counter()
        self._passed: Counter[int] = Counter()

    @property
    def waited(self) -> dict[int, float]:
        """The seconds for which this rank has waited so far, by the rank that it waited for."""
        return getattr(self._carrier, "waited", {})

    @property
    def awaited(self) -> int | None:
        """The rank that this one waits for, or None."""
        return getattr(self._carrier, "awaited", None)

    @property
    def rate(self) -> float:
        """Bytes per second at which long frames arrived lately; 0 if unknown."""
        return getattr(self._carrier, "rate", 0.0)

    @property
    def far(self) -> bool:
        """Whether the link is high-latency; all ranks agree on that."""
        return getattr(self._carrier, "far", False)

    def sendrecv(self, step: CommStep) -> list[Bytes]:
        """Encrypts and sends, waits for all receives, and returns the decrypted frames.

        Raises:
            FrameError: a frame was altered, repeated, redirected, or made by somebody without the
                key; it names the rank.
        """
        if self._session == NO_SESSION and self.size > 1:
            self._meet()
        frames, refused = self._exchange(step)
        if refused:
            raise FrameError("; ".join(refused.values()))
        return frames

    def reduce(self, vector: Tensor) -> Tensor:
        """Raises a ConfigError, since the backend would send the vectors itself, unencrypted."""
        raise ConfigError(NO_SUMS.format("this exchange"))

    def flush(self, patience: float | None = None) -> None:
        """Waits until all frames have been sent."""
        self._passed.clear()
        self._carrier.flush(patience)

    def abort(self) -> None:
        """Ends the waits of another thread in this transport."""
        if callable(abort := getattr(self._carrier, "abort", None)):
            abort()

    def _meet(self) -> None:
        """Agrees with all ranks on the session.

        Raises:
            ConfigError: this rank's key differs from the key of all other ranks.
            FrameError: the key of some other ranks differs.
        """
        others = [rank for rank in range(self.size) if rank != self.rank]
        own = self._key.random(HELLO)
        hellos, refused = self._exchange(
            CommStep(
                tuple(Send(other, own, HELLO_BOUND) for other in others),
                tuple(Recv(other, HELLO_BOUND) for other in others),
            )
        )
        if len(refused) == len(others) > 1:
            raise ConfigError(
                f"rank {self.rank} has another key than all others: {refused[others[0]]}. Copy "
                "their key file to this rank"
            )
        if refused:
            raise FrameError("; ".join(refused.values()))
        each = dict(zip([*others, self.rank], [*hellos, own], strict=True))
        self._session = sha256(b"".join(each[rank] for rank in range(self.size))).digest()

    def _exchange(self, step: CommStep) -> tuple[list[Bytes], dict[int, str]]:
        """Returns the decrypted frames, and by rank why one was refused."""
        recvs, upcoming = (
            tuple(
                take
                if take.source == self.rank
                else replace(take, max_bytes=self._bound(take.max_bytes), forward_to=None)
                for take in some
            )
            for some in (step.recvs, step.upcoming)
        )
        sends = self._encrypted(step.sends)
        arrived = self._carrier.sendrecv(replace(step, sends=sends, recvs=recvs, upcoming=upcoming))
        frames: list[Bytes] = []
        refused: dict[int, str] = {}
        for take, frame in zip(step.recvs, arrived, strict=True):
            if take.source == self.rank:
                frames.append(frame)
                continue
            # Counted even if it is refused or was lost on the way, as its sender has counted it.
            number = self._received[take.source]
            self._received[take.source] += 1
            try:
                frames.append(self._decrypted(take, frame, number) if len(frame) else frame)
            except FrameError as error:
                refused[take.source] = f"frame {number} from rank {take.source} is refused: {error}"
        return frames, refused

    def _encrypted(self, sends: Sequence[Send]) -> tuple[Send, ...]:
        """Returns the sends with encrypted frames, each encrypted once for all its receivers."""
        left = []
        for post in sends:
            if post.forwarded and self._passed[post.to]:
                self._passed[post.to] -= 1
            else:
                left.append(post)
        receivers: defaultdict[int, list[int]] = defaultdict(list)
        for post in left:
            if post.to != self.rank:
                receivers[id(post.frame)].append(self._next_entry(post.to))
        made: dict[int, Bytes] = {}
        out = []
        for post in left:
            if post.to == self.rank:
                out.append(post)
                continue
            name = id(post.frame)
            if name not in made:
                n = HEAD + RECEIVER * len(receivers[name]) + encrypted_size(len(post.frame))
                head = _head(receivers[name], n)
                made[name] = self._key.encrypt(post.frame, self._place(self.rank, head), head)
            out.append(Send(post.to, made[name], self._bound(post.max_bytes)))
        return tuple(out)

    def _decrypted(self, take: Recv, frame: Bytes, number: int) -> Bytes:
        """Returns the plain frame, after passing the encrypted one on if another rank is next."""
        if (announced := encrypted_length(frame)) != len(frame):
            raise FrameError(f"{len(frame)} bytes arrived, but its head announces {announced}")
        view, start = memoryview(frame), HEAD + RECEIVER * _HEAD.unpack_from(frame)[2]
        head = bytes(view[:start])
        entries = struct.unpack_from(f"<{(len(head) - HEAD) // RECEIVER}Q", head, HEAD)
        if _entry(self.rank, number) not in entries:
            raise FrameError("it was repeated, or sent to another place")
        place = self._place(take.source, head)
        if take.forward_to is None:
            return self._key.decrypt(view[start:], place, self._header)
        # Passed on before it is decrypted, so that the next rank does not wait for that.
        view = memoryview(bytearray(view)) if view.readonly else view
        next_head = _head([self._next_entry(take.forward_to)] * len(entries), len(frame))
        next_place = self._place(self.rank, next_head)
        self._key.send_on(view[start:], place, next_place)
        view[:start] = next_head
        post = Send(take.forward_to, view, self._bound(take.max_bytes))
        self._carrier.sendrecv(CommStep((post,)))
        self._passed[take.forward_to] += 1
        return self._key.decrypt(view[start:], next_place, self._header)

    def _place(self, sender: int, head: bytes) -> bytes:
        """Returns the data that a frame's tag is bound to: session, sender, and `head`.

        The header names the receivers.
        """
        return b"".join((self._session, sender.to_bytes(8, "little"), head))

    def _next_entry(self, to: int) -> int:
        """Counts a frame for a rank, and returns that receiver's entry in the header."""
        self._sent[to] += 1
        return _entry(to, self._sent[to] - 1)

    def _bound(self, max_bytes: int) -> int:
        """Returns the maximum size of an encrypted frame, as sender and receiver compute it."""
        return HEAD + RECEIVER * self.size + encrypted_size(max_bytes)


def _entry(rank: int, number: int) -> int:
    return rank << 48 | number


def _head(entries: Sequence[int], n: int) -> bytes:
    """Returns the header of an encrypted frame, given its receivers and its total length."""
    return _HEAD.pack(MAGIC, VERSION, len(entries), n) + struct.pack(f"<{len(entries)}Q", *entries)
