"""One round of an exchange on the stage, in which no rank may wait and no frame be left."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

import thinwire as tw
from tests.helpers.stage import End, Stage, Tamper
from thinwire import Key
from thinwire.algorithm.compress import Compressor
from thinwire.algorithm.exchange import ExchangeState, RoundContext
from thinwire.algorithm.serialization.frame import HEADER, Kind
from thinwire.base.flat import Spans

RUN = 0xC0FFEE
SEED = 77


class Unchecked(Stage):
    """Delivers frames that are too long, so that the exchange itself has to refuse them."""

    def answer(self, who: int, answer: object) -> None:
        del self.asks[who]
        self.resume(who, answer)


def contexts(
    C: Compressor, spans: Spans, N: int, round: int = 0, run: int = RUN
) -> list[RoundContext]:
    return [RoundContext(r, N, round, Key(SEED, round, r), C, spans, run) for r in range(N)]


def one_round(
    exchange: tw.Exchange,
    deltas: Sequence[Tensor],
    mems: Sequence[ExchangeState],
    at: Sequence[RoundContext],
    tamper: Tamper | None = None,
) -> list[End]:
    """Runs one round of every rank to its own end and returns how each ended."""
    anchor = torch.zeros(at[0].spans.d)
    each = zip(deltas, mems, at, strict=True)
    stage = Unchecked(
        [exchange.round(anchor, delta, held, ctx) for delta, held, ctx in each], tamper
    )
    assert not stage.asks, "every rank waits"
    assert not stage.mail, "a frame was posted and never taken"
    return stage.ends


def update_frames(outcomes: Sequence[End]) -> list[bytes]:
    """Returns the one UPDATE or ALARM frame that each rank made."""
    frames = []
    for mine in outcomes:
        own = {f for _, f in mine.posted if f[3] in (Kind.UPDATE, Kind.ALARM)}
        assert len(own) == 1
        frames.append(own.pop())
    return frames


def body_of(frame: bytes) -> bytes:
    return frame[HEADER:]
