"""The library's network as a stage: each rank comes to its own end, and tests may change frames.

`Network.run` stops at the first error, as a program should. A law about what *every* rank raises
needs the others to go on.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field
from typing import Any

from thinwire.algorithm.exchange.outcome import Outcome
from thinwire.transport.ranks.network import Network

Tamper = Callable[[int, int, bytes], bytes]
"""(receiver, number of the frame that it receives, frame) -> the frame that it gets instead."""


@dataclass(eq=False)
class End:
    """How one rank ended, and every frame that it sent and received on the way."""

    value: Any = None
    error: BaseException | None = None
    turns: list[tuple[int, int]] = field(default_factory=list)
    posted: list[tuple[int, bytes]] = field(default_factory=list)
    received: list[tuple[int, bytes]] = field(default_factory=list)
    bounds: list[tuple[int, int]] = field(default_factory=list)
    reduced: int = 0

    @property
    def sent(self) -> int:
        return sum(len(frame) for _, frame in self.posted)

    @property
    def direction(self) -> Any:
        return self.value and self.value[0]

    @property
    def exchange_state(self) -> Any:
        return self.value and self.value[1]


class Stage(Network):
    """Runs every coroutine as far as it comes: to a value, an error, or a wait that never ends."""

    def __init__(self, coroutines: Sequence[Generator], tamper: Tamper | None = None) -> None:
        super().__init__(coroutines)
        self.ends, self.tamper = [End() for _ in coroutines], tamper
        self.start()
        self.deliver()
        for who, value in self.results.items():
            self.ends[who].value = tuple(value) if isinstance(value, Outcome) else value

    def resume(self, who: int, answer: Any) -> None:
        self.noting_errors(super().resume, who, answer)

    def answer(self, who: int, answer: Any) -> None:
        self.noting_errors(super().answer, who, answer)

    def noting_errors(self, step: Callable, who: int, answer: Any) -> None:
        try:
            step(who, answer)
        except AssertionError:
            raise
        except Exception as error:
            self.ends[who].error = error

    def request(self, who: int, ask: Any) -> None:
        super().request(who, ask)
        end, step = self.ends[who], self.step_of(who)
        if step is None:
            end.reduced += 4 * len(ask.vector)
            return
        assert all(len(send.frame) <= send.max_bytes for send in step.sends)
        end.turns.append((len(step.sends), len(step.recvs)))
        end.posted += [(send.to, send.frame) for send in step.sends]

    def frames_for(self, who: int) -> list[bytes]:
        end, frames = self.ends[who], super().frames_for(who)
        for n, recv in enumerate(self.step_of(who).recvs):
            if self.tamper is not None:
                frames[n] = self.tamper(who, len(end.received), frames[n])
            end.received.append((recv.source, frames[n]))
            end.bounds.append((recv.source, recv.max_bytes))
        return frames
