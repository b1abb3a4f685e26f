"""Names the ranks that a barrier of the program, or of its trainer, waits for.

torch's collectives say nothing until their timeout. So a thread looks where the main thread stands:
in a collective, or in a block that `waits.waiting` has marked. A rank that stays there writes that
into the store, and after `LONG` seconds it logs the ranks that have not.
"""

from __future__ import annotations

import sys
import threading
from contextlib import suppress
from typing import Any

from thinwire.base.warning import log_warning

NOTED = 3.0
"""Seconds inside a collective after which other ranks can see that this one is there."""
ANSWER = 10.0
"""Seconds that the store has to tell where the other ranks are."""
Call = tuple[str, int]
"""Where a rank waits, in words, and a number that tells this call from the next."""


class Barriers:
    """Watches the collectives that the main thread of this process calls.

    Args:
        store: the store that all processes share.
        rank: this process's global rank.
        size: the number of processes.

    Attributes:
        written: whether the store says that this rank waits.
    """

    def __init__(self, store: Any, rank: int, size: int) -> None:
        self._store, self._rank, self._size = store, rank, size
        self._call: Call | None = None
        self._waited = self._named = 0.0
        self.written = False

    def look(self, call: Call | None, seconds: float, long: float) -> None:
        """Notes where the main thread stands, and logs a long wait.

        Args:
            call: where it waits for all ranks, or None.
            seconds: since the last look.
            long: seconds after which a wait is logged, and again after twice as many.
        """
        before, self._call = self._call, call
        if call is None or call != before:
            self._waited = self._named = 0.0
            if self.written:
                self.written = False
                self._store.set(_key(self._rank), "")
            return
        self._waited += seconds
        if self._waited >= NOTED and not self.written:
            self.written = True
            with suppress(RuntimeError):  # The wait is logged without the store, too.
                self._store.set(_key(self._rank), call[0])
        if self._waited < max(long, 2 * self._named):
            return
        self._named = self._waited
        log_warning(
            "waiting",
            "rank %d is %s, and has waited %.0f s %s",
            self._rank, call[0], self._waited, self._whom(call[0]),
        )  # fmt: skip

    def place_after(self, seconds: float) -> str | None:
        """Returns where the main thread stands, if it has waited there for so many seconds."""
        return self._call[0] if self._call is not None and self._waited >= seconds else None

    def _whom(self, place: str) -> str:
        """Returns the ranks that are not in that place, in words."""
        others = [rank for rank in range(self._size) if rank != self._rank]
        answers: list[list[int]] = []

        def ask() -> None:
            with suppress(RuntimeError):
                answers.append([rank for rank in others if self._place(rank) != place])

        # If the link is down, the store answers nothing until its own timeout.
        asking = threading.Thread(target=ask, name="thinwire-barriers", daemon=True)
        asking.start()
        asking.join(ANSWER)
        if not answers:
            return f"for {listed(others)}; the rendezvous store does not answer"
        return f"for {listed(answers[0])}" if answers[0] else "although all ranks have called it"

    def _place(self, rank: int) -> str:
        # `get` would wait for a key that does not exist.
        return self._store.get(_key(rank)).decode() if self._store.check([_key(rank)]) else ""


def current_collective() -> Call | None:
    """Returns the function of `torch.distributed` in which the main thread stands, or None.

    The number tells one call from the next. The frame itself would keep its tensors alive.
    """
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    if frame is None or not frame.f_globals.get("__name__", "").startswith("torch.distributed."):
        return None
    name = frame.f_code.co_name
    return (f"in torch.distributed.{name}", id(frame)) if name in _COLLECTIVES else None


_COLLECTIVES = frozenset({
    "barrier", "monitored_barrier", "broadcast", "reduce", "all_reduce", "gather", "all_gather",
    "all_gather_into_tensor", "all_gather_single", "scatter", "reduce_scatter",
    "reduce_scatter_tensor", "reduce_scatter_single", "all_to_all", "all_to_all_single",
})  # fmt: skip


def listed(ranks: list[int]) -> str:
    """Returns ranks that are waited for, in words."""
    more = f" and {len(ranks) - 8} more" if len(ranks) > 8 else ""
    named = ", ".join(map(str, ranks[:8]))
    return f"rank {named}" if len(ranks) == 1 else f"one or more of ranks {named}{more}"


def _key(rank: int) -> str:
    return f"thinwire/barriers/{rank}"
