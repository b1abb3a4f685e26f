"""Runs one worker's coroutine over a transport."""

from __future__ import annotations

from contextlib import suppress
from typing import Protocol

from thinwire.errors import ConfigError, FrameError, NonFiniteError, TransportError
from thinwire.transport.ranks.base import (
    CommCoroutine,
    CommResult,
    CommStep,
    GroupOp,
    SiteOp,
    Transport,
)

LAST_WORDS = 60.0
"""Seconds for the others to receive this rank's error; a rank that has failed does not receive."""


class Observer(Protocol):
    """Sees every request of a worker and its answer; counts bytes, and never changes them."""

    def asked(self, ask: GroupOp, rank: int) -> None:
        """Called before the request is carried out."""
        ...

    def answered(self, ask: GroupOp, answer: CommResult, rank: int) -> None:
        """Called once the answer is there."""
        ...


def run_coroutine[R](
    coroutine: CommCoroutine[R],
    transport: Transport,
    observer: Observer,
    site: Transport | None = None,
) -> R:
    """Runs one worker's coroutine over a transport and returns its result.

    Args:
        coroutine: yields `CommStep`s, `AllReduceOp`s and `SiteOp`s.
        transport: carries them out.
        observer: sees each of them but the `SiteOp`s, which never use the slow network.
        site: carries out `SiteOp`s; None if each rank holds a whole replica.
    """
    # A coroutine that asks for nothing, as that of most local steps, flushes nothing: it would wait
    # for the frames that a late round is sending in another thread.
    everywhere: list[Transport] = []
    try:
        ask = next(coroutine)
        everywhere = [transport] if site is None else [transport, site]
        while True:
            if isinstance(ask, SiteOp):
                assert site is not None
                ask = coroutine.send(answered(ask.op, site))
                continue
            observer.asked(ask, transport.rank)
            answer = answered(ask, transport)
            observer.answered(ask, answer, transport.rank)
            ask = coroutine.send(answer)
    except StopIteration as stop:
        for each in everywhere:
            each.flush()
        result: R = stop.value
        return result
    except (ConfigError, FrameError, NonFiniteError):
        # The messages that report the error must still reach the others, if they still listen.
        for each in everywhere:
            with suppress(TransportError):
                each.flush(LAST_WORDS)
        raise
    finally:
        coroutine.close()


def answered(ask: GroupOp, transport: Transport) -> CommResult:
    """Carries out a request over a transport, and returns the answer."""
    if isinstance(ask, CommStep):
        return transport.sendrecv(ask)
    return transport.reduce(ask.vector)
