"""What the tests of serverless exchanges share: runs to every rank's own end, and inputs."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

import thinwire as tw
from tests.algorithm.exchange.law_cases import generator
from tests.helpers.stage import End, Stage, Tamper
from thinwire import Key
from thinwire.algorithm.compress import Compressor
from thinwire.algorithm.exchange import ExchangeState, RoundContext
from thinwire.algorithm.serialization.body import Reader, unpack
from thinwire.algorithm.serialization.frame import HEADER, REPAIR_PART, Kind
from thinwire.base.flat import Spans

RUN, SEED = 0xFEED, 41
SPOKEN = (Kind.UPDATE, Kind.REPAIR_REQUEST, Kind.SILENCE)


class Waits(Exception):
    """This rank waits for a frame that will never come."""


def to_their_ends(talks: Sequence[Generator], tamper: Tamper | None = None) -> list[End]:
    """Runs every talk as far as it comes: to a value, an error, or a wait that never ends."""
    stage = Stage(talks, tamper)
    ends = stage.ends
    for rank, ask in stage.asks.items():
        ends[rank].error = Waits(f"rank {rank} waits for {ask.recvs}")
    for (_, to), frames in stage.mail.items():
        # A refusal that is passed on is for a next round, which these talks do not have.
        left = [frame for frame in frames if frame[3] != Kind.REFUSAL]
        assert not left or ends[to].error is not None, "a frame was posted and never taken"
    return ends


def contexts(
    C: Compressor, d: int | Spans, N: int, round: int = 0, seed: int = SEED
) -> list[RoundContext]:
    spans = Spans.of(d) if isinstance(d, int) else d
    return [RoundContext(r, N, round, Key(seed, round, r), C, spans, RUN) for r in range(N)]


def round_of(
    exchange: tw.Exchange,
    at: Sequence[RoundContext],
    deltas: Sequence[Tensor],
    mems: Sequence[ExchangeState] | None = None,
    anchors: Sequence[Tensor] | None = None,
    tamper: Tamper | None = None,
) -> list[End]:
    """Runs one round of every rank; a value is (direction, memory)."""
    if mems is None:
        mems = [exchange.init(ctx) for ctx in at]
    if anchors is None:
        anchors = [torch.zeros(at[0].spans.d) for _ in at]
    each = zip(anchors, deltas, mems, at, strict=True)
    return to_their_ends([exchange.round(a, d, m, h) for a, d, m, h in each], tamper)


def fine(ends: Sequence[End]) -> list[End]:
    """Returns the ends of a round that no rank refused."""
    for end in ends:
        if end.error is not None:
            raise AssertionError("a rank refused") from end.error
    return list(ends)


Learn = Callable[[int, int, Tensor], Tensor]
"""(rank, round, its anchor) -> its delta."""


@dataclass(eq=False)
class Seen:
    """One round of all ranks: what they stood on, learned, remembered, said, and ended with."""

    at: list[RoundContext]
    anchors: list[Tensor]
    deltas: list[Tensor]
    mems: list[ExchangeState]
    ends: list[End]

    @property
    def directions(self) -> list[Tensor]:
        return [end.value[0] for end in self.ends]

    @property
    def after(self) -> list[ExchangeState]:
        return [end.value[1] for end in self.ends]

    @property
    def moved(self) -> list[Tensor]:
        return [a - d for a, d in zip(self.anchors, self.directions, strict=True)]

    def body(self, frame: bytes) -> bytes:
        """Returns a message's body, without the replica that may stand before it."""
        told = int.from_bytes(frame[14:16], "little") == REPAIR_PART
        return frame[HEADER + 4 * told * self.at[0].spans.d :]

    def said(self, rank: int) -> Tensor:
        """Returns what this rank told its neighbours, decoded from its bytes; zeros if silent."""
        ctx = self.at[rank]
        told = {(f[3], self.body(f)) for _, f in self.ends[rank].posted if f[3] in SPOKEN}
        ((kind, body),) = told
        if kind == Kind.SILENCE:
            assert body == b""
            return torch.zeros(ctx.spans.d)
        reader = Reader(body, "here")
        said = ctx.compressor.decompress(unpack(reader, ctx.compressor, ctx.spans, ctx.key))
        reader.end()
        return said


def run(
    exchange: tw.Exchange,
    C: Compressor,
    start: Tensor,
    N: int,
    rounds: int,
    learn: Learn,
    lost: Sequence[tuple[int, int, int]] = (),
) -> list[Seen]:
    """Runs rounds in a row with the plain outer step, x <- x - direction, from equal starts.

    `lost` names frames that come as nothing: (round, receiver, number of the frame it hears).
    """
    anchors = [start.clone() for _ in range(N)]
    mems = [exchange.init(ctx) for ctx in contexts(C, len(start), N)]
    seen = []
    for round in range(rounds):
        at = contexts(C, len(start), N, round)
        deltas = [learn(rank, round, anchors[rank]) for rank in range(N)]

        def tamper(receiver: int, number: int, frame: bytes, round: int = round) -> bytes:
            return b"" if (round, receiver, number) in lost else frame

        ends = fine(round_of(exchange, at, deltas, mems, anchors, tamper))
        seen.append(Seen(at, anchors, deltas, list(mems), ends))
        anchors, mems = seen[-1].moved, seen[-1].after
    return seen


def normal(N: int, d: int, seed: int = 0) -> list[Tensor]:
    return [torch.randn(d, generator=generator(1000 * seed + r)) for r in range(N)]


def identical(N: int, d: int, seed: int = 0) -> list[Tensor]:
    return [torch.randn(d, generator=generator(1000 * seed)) for _ in range(N)]


def heavy_tailed(N: int, d: int, seed: int = 0) -> list[Tensor]:
    return [v**3 for v in normal(N, d, seed)]


INPUTS = {"independent": normal, "identical": identical, "heavy_tailed": heavy_tailed}


def total(vectors: Sequence[Tensor]) -> Tensor:
    """Returns the float64 sum."""
    return torch.stack([v.double() for v in vectors]).sum(0)


def square(v: Tensor) -> float:
    return float(v.double().square().sum())


def near(a: Tensor, b: Tensor, scale: float, what: object = "") -> None:
    """Asserts that no entry differs by more than `scale`."""
    assert a.shape == b.shape, (what, a.shape, b.shape)
    if a.numel():
        worst = float((a.double() - b.double()).abs().max())
        assert worst <= scale, (what, worst, scale)


def within(measured: float, expected: float, share: float, what: object = "") -> None:
    """Asserts that a figure is met to that share of it."""
    assert abs(measured - expected) <= share * abs(expected), (what, measured, expected, share)
