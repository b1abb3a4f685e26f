"""How much memory a script leaves free on its card, and whether a copy fits there."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple
from weakref import WeakSet

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.streams import has_streams, memory_of
from thinwire.replica.site import is_sharded, local

_OF_PROCESS: WeakSet[Room] = WeakSet()
"""A script with two optimizers has two workers, which must not count on the same memory."""


class Bytes(NamedTuple):
    """Memory on a card at the peak of a step, and between two steps."""

    at_peak: int
    between: int

    def hold(self, needed: Bytes) -> bool:
        """Returns whether so much fits into this at both times."""
        return needed.at_peak <= self.at_peak and needed.between <= self.between


class Room:
    """Measures a script's first steps; until then it has no room for anything.

    Args:
        params: the model's tensors; without one on a card, nothing is measured and all fits.

    Attributes:
        cards: the cards that hold them.
        steps: how many steps were measured.
        has_skipped: whether a gradient scaler has skipped one.
        is_open: whether runtime/placement.py has yet to divide it.
        overlaps: whether a late round fits.
    """

    def __init__(self, params: Sequence[Tensor] = ()) -> None:
        self.cards = [card for card in dict.fromkeys(p.device for p in params) if has_streams(card)]
        self.steps, self.is_open, self.overlaps = 0, bool(self.cards), True
        self._used = dict.fromkeys(self.cards, Bytes(0, 0))
        self._taken = self._left = 0
        self.has_skipped = False

    def step_is_skipped(self) -> None:
        """Keeps this step from counting: the optimizer may have made none of its state yet."""
        if self.is_open:
            self.steps, self.has_skipped = self.steps - 1, True

    def step_ends(self) -> None:
        """Notes what a step has used; each time, since a script may reset torch's counters."""
        if self.is_open:
            self.steps += 1
            for card, most in self._used.items():
                self._used[card] = Bytes(*map(max, most, memory_of(card)[1:]))

    def free(self) -> Bytes:
        """Returns what the steps leave free on the fullest card, less a reserve."""
        each = []
        for card, used in self._used.items():
            usable = memory_of(card).usable
            usable -= sum(other._taken for other in _OF_PROCESS if card in other.cards)
            # For gaps between torch's blocks, and longer batches. Never all that is free: the
            # adapters of a large model need little.
            reserve = max(0, min(used.at_peak // 10, (usable - used.at_peak) // 2))
            each.append([max(0, usable - reserve - n) for n in used])
        return Bytes(*map(min, zip(*each, strict=True)))

    def divide(self, taken: int, left: int, overlaps: bool) -> None:
        """Notes the bytes that rounds take from now on, and those that are left for copies."""
        self._taken, self._left, self.overlaps, self.is_open = taken, left, overlaps, False
        _OF_PROCESS.add(self)

    def holds(self, *values: Any) -> bool:
        """Returns whether copies of all tensors in these values fit beside a step."""
        return not self.cards or bytes_on_cards(values) <= self._left

    def copier(self, *values: Any) -> Callable[[Tensor], Tensor]:
        """Returns what copies a tensor: to the host, unless all in these values fit twice."""
        return Tensor.clone if self.holds(values) else copy_to_host


def copy_to_host(tensor: Tensor) -> Tensor:
    """Returns a copy on the host; a DTensor's stays on the devices of its mesh."""
    return tensor.clone() if is_sharded(tensor) else tensor.to(host.CPU, copy=True)


def copied(state: dict[str, Any], copier: Callable[[Tensor], Tensor]) -> dict[str, Any]:
    """Returns a deep copy of an optimizer's state, with its moments where `copier` puts them."""
    # Not the tensors of its groups, such as a rate: torch would not move those back in a load.
    moved = _on_cards(state.get("state")) if copier is copy_to_host else ()
    return copy.deepcopy(state, {id(t): copier(t.detach()) for t in moved})


def bytes_on_cards(value: Any) -> int:
    """Returns the bytes that the tensors in nested lists and dicts take on this rank's cards."""
    return sum(local(t).nbytes for t in _on_cards(value))


def _on_cards(value: Any) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        if value.device.type == "cuda" and value.layout == torch.strided:
            yield value
    elif isinstance(value, Mapping | list | tuple):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from _on_cards(each)
