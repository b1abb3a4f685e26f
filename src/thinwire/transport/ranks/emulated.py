"""A slow network to try on one machine: real frames, held back as long as a modelled link needs.

The frames cross the process group at once, each with the times at which its first and last bits
would arrive over the link, and the receiver waits for the last. So a round takes as long as the
link would, or as the machine needs if that is longer.
"""

from __future__ import annotations

import math
import platform
import struct
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import torch.distributed as dist
from isal.isal_zlib import crc32
from torch import Tensor

from thinwire.base.host import Bytes
from thinwire.base.link import FINE, Link, Port
from thinwire.base.platforms import linux
from thinwire.base.rng import Key
from thinwire.errors import ConfigError
from thinwire.transport.ranks.base import CommStep, Recv, Send
from thinwire.transport.ranks.places import nothing_wrong
from thinwire.transport.ranks.process_group import DistributedTransport

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

_STAMP = struct.Struct("<ddI")
STAMP = _STAMP.size
"""Bytes put before each frame: when its first and last bits arrive, and on which clock."""
LOST = math.nan


@dataclass(frozen=True)
class Paced:
    """A process group in which each worker is behind a link: `LocalSGD(group=Paced(link))`.

    All workers must run on one machine, since they compare clocks. It needs no root rights.

    Args:
        link: the link between this worker and all others.
        group: the process group, or a mesh of one dimension; None for the default one.
        seed: the seed for jitter and loss.

    Example:
        >>> import thinwire as tw
        >>> tw.Paced(tw.Link.parse("100mbit,20ms"))
        Paced(link=Link(bandwidth=100000000.0, latency=0.02), group=None, seed=0)
    """

    link: Link
    group: dist.ProcessGroup | DeviceMesh | None = None
    seed: int = 0

    def over(
        self,
        header: int,
        length: Callable[[Bytes], int],
        hard: float | None = None,
        look: Callable[[], None] = nothing_wrong,
    ) -> PacedTransport:
        """Returns the transport that holds frames back.

        Args:
            header: the number of bytes that start every frame.
            length: returns a whole frame's length, given those bytes.
            hard: as for `DistributedTransport`.
            look: as for `DistributedTransport`.
        """
        stamped = DistributedTransport(
            self.group,
            STAMP + header,
            lambda head: STAMP + length(head[STAMP:]),
            hard,
            look=look,
        )
        return PacedTransport(self.link, stamped, self.seed)


class PacedTransport:
    """Holds another transport's frames back until their link would have brought them.

    Args:
        link: this worker's link.
        stamped: a transport whose frames start with a stamp.
        seed: the seed for jitter and loss.
    """

    def __init__(self, link: Link, stamped: DistributedTransport, seed: int = 0) -> None:
        self.link = link
        self.rank, self.size, self.group = stamped.rank, stamped.size, stamped.group
        self._stamped, self._seed = stamped, seed
        self._clock = _this_clock()
        self._up, self._down = Port(), Port()
        self._posted = 0
        self._last: dict[int, float] = {}

    @property
    def waited(self) -> dict[int, float]:
        """The seconds for which this rank has waited so far, by the rank that it waited for."""
        return self._stamped.waited

    @property
    def awaited(self) -> int | None:
        """The rank that this one waits for, or None."""
        return self._stamped.awaited

    def sendrecv(self, step: CommStep) -> list[Bytes]:
        """Starts all sends, waits for receives as long as the link needs, and returns them."""
        sends = self._leave(step.sends)
        recvs, upcoming = (
            tuple(Recv(t.source, t.max_bytes + STAMP, throttled=t.throttled) for t in some)
            for some in (step.recvs, step.upcoming)
        )
        frames: list[Bytes] = []
        due = []
        for take, frame in zip(
            recvs,
            self._stamped.sendrecv(replace(step, sends=sends, recvs=recvs, upcoming=upcoming)),
            strict=True,
        ):
            first, last, clock = _STAMP.unpack_from(frame)
            if clock != self._clock:
                raise ConfigError(
                    f"Paced(link): ranks {self.rank} and {take.source} run on different machines, "
                    "whose clocks differ; run all on one, or use the real link without Paced"
                )
            frames.append(b"" if math.isnan(last) else frame[STAMP:])
            due.append((first, last, len(frame) - STAMP))
        others = [d for t, d in zip(recvs, due, strict=True) if t.source != self.rank]
        self._wait(self._arrived(others))
        return frames

    def abort(self) -> None:
        """Ends the waits of another thread in this transport."""
        self._stamped.abort()

    def reduce(self, vector: Tensor) -> Tensor:
        """Returns the sum over all ranks, once a ring of such links would have it."""
        began = self._stamped.greatest(time.monotonic())
        total = self._stamped.reduce(vector)
        self._wait(began + self.link.all_reduce(total.nbytes, self.size))
        return total

    def flush(self, patience: float | None = None) -> None:
        """Waits until all frames have been sent."""
        self._stamped.flush(patience)

    def _leave(self, sends: Sequence[Send]) -> tuple[Send, ...]:
        """Stamps the frames of one step, which leave at once and share the uplink."""
        lucks, seconds, now = [], [], time.monotonic()
        for post in sends:
            n, luck = len(post.frame), FINE
            if post.to != self.rank:
                luck = self.link.luck(n, Key(self._seed, self._posted, self.rank))
                self._posted += 1
                seconds.append(self.link.seconds(n) * (1 + luck.again))
            lucks.append(luck)
        began, ends = self._up.share(now, seconds)
        left = iter(ends)
        stamped = []
        for post, luck in zip(sends, lucks, strict=True):
            first = last = now
            if post.to != self.rank:
                end = next(left)
                # Frames from one worker to another stay in order, as with TCP.
                due = end + self.link.latency + luck.late
                last = self._last[post.to] = max(due, self._last.get(post.to, 0.0))
                first, last = last - (end - began), LOST if luck.lost else last
            frame = _STAMP.pack(first, last, self._clock) + post.frame
            stamped.append(Send(post.to, frame, post.max_bytes + STAMP))
        return tuple(stamped)

    def _arrived(self, due: list[tuple[float, float, int]]) -> float:
        """Returns when the last of these frames has passed the downlink, in order of arrival."""
        ends = [0.0]
        for first, last, n in sorted(d for d in due if not math.isnan(d[1])):
            ends.append(max(last, self._down.serve(first, self.link.seconds(n, downwards=True))))
        if any(math.isnan(last) for _, last, _ in due):
            ends.append(time.monotonic() + self.link.patience)
        return max(ends)

    def _wait(self, until: float) -> None:
        if (left := until - time.monotonic()) > 0:
            time.sleep(left)


def _this_clock() -> int:
    """Returns a number for the clock that all processes of this machine share since its start."""
    name = linux.boot_id() or platform.node()
    return crc32(name.encode())
