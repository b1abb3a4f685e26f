"""Link: the network connection of one worker, as a value, and how it delays and loses frames.

`tw.Paced` imposes a link on a real process group, by waiting; `simulate.virtual_time` does
so in virtual time. Both count the same bytes at the same rate.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, fields

from thinwire.base import units
from thinwire.base.arguments import in_range
from thinwire.base.rng import Key
from thinwire.base.value import Value
from thinwire.errors import ConfigError

SEGMENT = 1448
"""Bytes of a frame that one full Ethernet packet carries over TCP: 1500 - 20 (IP) - 32 (TCP)."""
PACKET = 66
"""Bytes of headers of each packet, as `tc` counts: 14 (Ethernet) + 20 (IP) + 32 (TCP)."""
FAR = 0.01
"""The round-trip seconds from which a link is high-latency: trips then matter more than queues."""
MESSAGE = 48
"""Bytes that Gloo puts before each message: six numbers of its TCP pairs, 8 bytes each."""
_FULL = 1 << 32


@dataclass(frozen=True, repr=False)
class Link(Value):
    """A worker's network connection: its speed each way, its latency, and what goes wrong on it.

    A frame of n bytes takes `wire_bytes(n)` of the sender's uplink, then `latency`, then as much of
    the receiver's downlink; links of different workers cross one switch that is never the
    bottleneck. Both directions work at once.

    Args:
        bandwidth: bits per second, headers included, each way; None for unlimited.
        latency: seconds from one worker to another, one way.
        down: bits per second of the downlink, if it differs; None for the same.
        jitter: seconds; each frame is late by up to this time, drawn uniformly.
        loss: the share of packets that are lost. TCP sends them again, which delays the frame by a
            round trip.
        drop: the share of frames that never arrive. Gossip, Choco, DeepSqueeze and DPSGD continue
            without a message (Choco and DeepSqueeze with gamma= given, since they measure it from
            all messages); any other exchange stops with an error. An AllReduce has no frames of its
            own, so it loses none and none is late.
        patience: seconds that a receiver waits for a frame that never arrives.

    Example:
        >>> Link.parse("100mbit,20ms")
        Link(bandwidth=100000000.0, latency=0.02)
        >>> round(Link.parse("100mbit,20ms").seconds(125_000), 4)
        0.0105
    """

    bandwidth: float | None = None
    latency: float = 0.0
    down: float | None = None
    jitter: float = 0.0
    loss: float = 0.0
    drop: float = 0.0
    patience: float = 1.0

    def __post_init__(self) -> None:
        for name in ("bandwidth", "down"):
            value = getattr(self, name)
            if value is not None and not 0 < value < math.inf:
                raise ConfigError(
                    f"Link: {name} is {value!r} bit/s, which carries nothing; give one such as 1e8"
                )
        for name in ("latency", "jitter", "patience"):
            in_range(self, name, getattr(self, name), 0.0, 3600.0)
        in_range(self, "loss", self.loss, 0.0, 0.5)
        in_range(self, "drop", self.drop, 0.0, 0.9)

    @staticmethod
    def parse(text: str) -> Link:
        """Returns the link that a text such as "100mbit,20ms,jitter=5ms,loss=1%" describes.

        Raises:
            ConfigError: the text is not a link; the error shows how to write one.
        """
        found = _COMMA.search(text)
        if found and (found["unit"] or len(found["rest"]) == 3):
            right = units.without_comma(found["number"]) + (found["unit"] or "mbit")
            raise ConfigError(
                f"{text!r}: a comma ends a link's speed; write "
                f"{text[: found.start('number')]}{right}{text[found.end() :]}"
            )
        given: dict[str, float | None] = {}
        names = [field.name for field in fields(Link)]
        for place, part in enumerate(text.split(",")):
            name, equals, value = part.strip().partition("=")
            if not equals:
                name, value = ("bandwidth", "latency", "")[min(place, 2)], name
            if name not in names:
                raise ConfigError(
                    f"{part!r} is not a part of a link; write 100mbit,20ms and then any of "
                    f"{', '.join(f'{n}=' for n in names)}"
                )
            if name in given:
                raise ConfigError(f"{text!r} gives {name} twice; write 100mbit,20ms")
            unlimited = (name, value) == ("bandwidth", "unlimited")
            given[name] = None if unlimited else _READ[name](value)
        return Link(**given)  # type: ignore[arg-type]

    def wire_bytes(self, n: int) -> int:
        """Returns the size on the wire of a frame of n bytes, with the headers of all layers."""
        return n + MESSAGE + PACKET * _packets(n)

    def seconds(self, n: int, downwards: bool = False) -> float:
        """Returns for how many seconds a frame of n bytes occupies the uplink, or the downlink."""
        bandwidth = self.down if downwards and self.down is not None else self.bandwidth
        return 0.0 if bandwidth is None else 8 * self.wire_bytes(n) / bandwidth

    def luck(self, n: int, key: Key) -> Luck:
        """Samples the random loss, delay and retransmissions of one frame of n bytes.

        Args:
            n: the frame's size in bytes.
            key: the RNG key of this frame; its round field counts the frames of the rank.
        """
        if not (self.jitter or self.loss or self.drop):
            return FINE
        lost = self.drop > 0 and _uniform(key.draw(0)) < self.drop
        late = self.jitter * _uniform(key.draw(1)) if self.jitter else 0.0
        packets, again, trips = _packets(n), 0, 0
        while self.loss and packets and trips < 7:
            packets = _binomial(packets, self.loss, _uniform(key.of_part(8 + trips)))
            again += packets
            trips += packets > 0
        return Luck(lost, late + 2 * self.latency * trips, again / _packets(n))

    def all_reduce(self, n: int, N: int) -> float:
        """Returns how many seconds a ring takes to all-reduce n dense bytes among N such links.

        Each of its 2 (N - 1) steps moves one N-th of the bytes, and all ranks move together.
        """
        piece = (n + N - 1) // N
        return 2 * (N - 1) * (self.seconds(piece) + self.latency)

    def say(self) -> str:
        """Returns a human-readable description of the link.

        Example:
            >>> Link(1e8, 0.02, loss=0.01).say()
            '100 Mbit/s, 20 ms, loss 1%'
        """
        rate = "unlimited" if self.bandwidth is None else units.format_rate(self.bandwidth)
        parts = [rate, units.format_seconds(self.latency)]
        parts += [f"down {units.format_rate(self.down)}"] if self.down is not None else []
        parts += [f"jitter {units.format_seconds(self.jitter)}"] if self.jitter else []
        parts += [
            f"{name} {v:.3g}%" for name in ("loss", "drop") if (v := 100 * getattr(self, name))
        ]
        return ", ".join(parts)


@dataclass(frozen=True)
class Luck:
    """The sampled loss, delay and retransmissions of one frame.

    Args:
        lost: whether the frame never arrives.
        late: the frame's delay in seconds, in addition to the link's latency.
        again: the fraction of the frame that is retransmitted.
    """

    lost: bool = False
    late: float = 0.0
    again: float = 0.0


FINE = Luck()


class Port:
    """One direction of a worker's link: frames pass in order; several at the same time share it.

    Attributes:
        free: the time at which all frames so far have passed.
    """

    __slots__ = ("free",)

    def __init__(self) -> None:
        self.free = 0.0

    def serve(self, at: float, seconds: float) -> float:
        """Queues a frame that arrives at `at` and takes `seconds`; returns its finish time."""
        self.free = (self.free if self.free > at else at) + seconds
        return self.free

    def share(self, at: float, seconds: Sequence[float]) -> tuple[float, list[float]]:
        """Returns the start time of frames that arrive together, and the finish time of each.

        All get the same share of the link, as TCP streams do, until the shortest has passed.

        Args:
            at: the arrival time of the frames.
            seconds: for each frame, how long it would occupy the link alone.

        Example:
            >>> Port().share(1.0, [3.0, 1.0])
            (1.0, [5.0, 3.0])
        """
        began = self.free if self.free > at else at
        ends, passed, before, left = [began] * len(seconds), 0.0, 0.0, len(seconds)
        for which in sorted(range(len(seconds)), key=seconds.__getitem__):
            passed += (seconds[which] - before) * left
            before, left, ends[which] = seconds[which], left - 1, began + passed
        self.free = began + passed
        return began, ends


# A speed below 1000 without a unit is refused anyway, so this matches a comma inside one number.
_COMMA = re.compile(
    r"(?:^|=)\s*(?P<number>[0-9]{1,3},(?P<rest>[0-9]+))(?P<unit>\s*[kmgt]?(?:bit(?:/s)?|b/s|bps)|)"
    r"\s*(?=,|$)",
    re.IGNORECASE,
)
_READ = {
    "bandwidth": units.rate,
    "down": units.rate,
    "latency": units.delay,
    "jitter": units.delay,
    "patience": units.seconds,
    "loss": units.share,
    "drop": units.share,
}


def _packets(n: int) -> int:
    return (n + MESSAGE + SEGMENT - 1) // SEGMENT


def _uniform(key: Key) -> float:
    return key.words[0] / _FULL


def _binomial(n: int, p: float, u: float) -> int:
    # Uses the normal approximation for a large mean; otherwise sums probabilities up to u.
    mean = n * p
    if mean > 30:
        from statistics import NormalDist

        draw = NormalDist(mean, math.sqrt(mean * (1 - p))).inv_cdf(min(max(u, 1e-9), 1 - 1e-9))
        return min(n, max(0, round(draw)))
    chance = total = (1 - p) ** n
    k = 0
    while total < u and k < n:
        chance *= (n - k) / (k + 1) * p / (1 - p)
        total += chance
        k += 1
    return k
