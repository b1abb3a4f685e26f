"""Cuts in the network. Nothing crosses a cut, not even the news that a connection has ended."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from tests.integration.simulator.scheduler import Node, Scheduler


class _Cut(NamedTuple):
    inside: frozenset[Node]
    since: float


class Cuts:
    """The present cuts, each between some machines and all others.

    Attributes:
        on_change: called whenever a cut begins or ends.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self.on_change: list[Callable[[], None]] = []
        self._scheduler = scheduler
        self._cuts: list[_Cut] = []
        self._held: list[tuple[Sequence[Node], Callable[[], None]]] = []

    def separate(self, nodes: Collection[Node], seconds: float) -> None:
        cut = _Cut(frozenset(nodes), self._scheduler.now)
        self._cuts.append(cut)
        self._scheduler.after(seconds, lambda: self._mend(cut))
        self._changed()

    def since(self, path: Sequence[Node]) -> float | None:
        """Returns the time since which a path over these machines is cut; None if it is not."""
        if not self._cuts:
            return None
        crossed = (cut for cut in self._cuts if len({node in cut.inside for node in path}) > 1)
        return min((cut.since for cut in crossed), default=None)

    def is_cut(self, path: Sequence[Node]) -> bool:
        return self.since(path) is not None

    def quiet_since(self, path: Sequence[Node]) -> float | None:
        """Returns the time since which nothing reaches a path's first machine from its last."""
        times = [node.paused_at for node in path[1:] if node.is_paused]
        if (since := self.since(path)) is not None:
            times.append(since)
        return min(times, default=None)

    def when_open(self, path: Sequence[Node], action: Callable[[], None]) -> None:
        """Runs an action at once, or when the path is no longer cut."""
        if self.is_cut(path):
            self._held.append((path, action))
        else:
            action()

    def _mend(self, cut: _Cut) -> None:
        self._cuts.remove(cut)
        held, self._held = self._held, []
        for path, action in held:
            self.when_open(path, action)
        self._changed()

    def _changed(self) -> None:
        for call in self.on_change:
            call()
