"""Exchanges notes with the machines that compute the other parts of the current step.

A *note* is one machine's message: numbers for `rows`, or any bytes for `post`. Losses travel either
"in frames", as metadata of the gradient exchange, or "by notes", which costs a separate round trip.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Literal

from thinwire.base.host import Bytes

SwapNotes = Callable[[str, Sequence[float]], list[list[float]]]
"""Sends a topic and this machine's numbers, and returns each machine's numbers."""
Collect = Callable[[], Mapping[int, Bytes]]
"""Waits for the posted notes, and returns them by machine."""
PostBytes = Callable[[bytes], Collect]
"""Sends this machine's note, and returns the function that collects all notes."""
WayOfLosses = Literal["in frames", "by notes"]


class OtherParts:
    """Queries the machines that compute the other parts of a step.

    Each query costs a round trip, and blocks until all machines have reached it. The states are:

        closed      before `follow` and after `close`: `is_open` is False, and queries are empty
        alone       `is_open`, but `group` is empty: no other machine answers
        connected   `group` is not empty: queries use the callbacks that `follow` has set

    Attributes:
        group: a key that changes whenever the participating machines do.
        is_open: whether the current kind of steps allows queries.
        losses: how the script gets the whole step's loss after a backward pass.
    """

    def __init__(self) -> None:
        self.group: tuple[object, ...] = ()
        self.is_open = False
        self.losses: WayOfLosses = "in frames"
        self._swap: SwapNotes = lambda topic, numbers: []
        self._post_bytes: PostBytes | None = None
        self._call_roll: Callable[[], bool] | None = None

    def follow(
        self,
        group: tuple[object, ...],
        swap: SwapNotes,
        losses: WayOfLosses = "in frames",
        post_bytes: PostBytes | None = None,
        call_roll: Callable[[], bool] | None = None,  # Waits for all; returns True if none left.
    ) -> None:
        """Sets the machines of the next step, and the functions that exchange notes with them."""
        self.group = group
        self.is_open = True
        self.losses = losses
        self._swap = swap
        self._post_bytes = post_bytes
        self._call_roll = call_roll

    def has_lost_machine(self) -> bool:
        """Waits until each machine has called this or has left. Returns whether any has left."""
        return bool(self.group) and self._call_roll is not None and not self._call_roll()

    def post(self, note: bytes) -> Collect:
        """Sends a note, and returns its `Collect`, which must be called before the next note."""
        return self._post_bytes(note) if self._post_bytes else _collect_nothing

    def close(self) -> None:
        """Disables queries."""
        self.group = ()
        self.is_open = False
        self._post_bytes = None
        self._call_roll = None

    def rows(self, topic: str, numbers: Sequence[float], fraction: float) -> list[list[float]]:
        """Returns a row of numbers for each part of the step; [] if they cannot be obtained.

        Args:
            topic: a label that says what the numbers mean.
            numbers: this machine's row.
            fraction: the fraction of the step that this machine computes; 0 if its part is unused.
        """
        if not self.group:
            return []
        rows = self._swap(topic, [fraction, *numbers])
        # Each row starts with its machine's fraction.
        # A machine that has read whole batches ahead has computed the other parts, too.
        counted = [row for row in rows if row[0] == 1] or [row for row in rows if row[0]]
        return [row[1:] for row in counted]

    def means[K: (int, str)](
        self, topic: str, values: Mapping[K, float], weight: float, fraction: float
    ) -> dict[K, float]:
        """Returns the weighted mean of each value over the parts; {} if `rows` gives none."""
        keys: list[K] = sorted(values)
        rows = self.rows(f"{topic} {keys}", [weight, *(values[key] for key in keys)], fraction)
        if not rows:
            return {}
        weights = [row[0] for row in rows]
        return {k: weighted_mean([row[n] for row in rows], weights) for n, k in enumerate(keys, 1)}


def _collect_nothing() -> Mapping[int, Bytes]:
    return {}


def weighted_mean(values: Sequence[float], weights: Sequence[float]) -> float:
    """Returns a weighted mean that ignores NaNs of weight 0, and is exact for equal values.

    Example:
        >>> weighted_mean([1.0, 4.0, math.nan], [2, 1, 0]), weighted_mean([0.1] * 3, [1, 1, 1])
        (2.0, 0.1)
    """
    pairs = [(value, weight) for value, weight in zip(values, weights, strict=True) if weight]
    if len({value for value, _ in pairs}) < 2:
        return pairs[0][0] if pairs else math.nan
    return sum(value * weight for value, weight in pairs) / sum(weight for _, weight in pairs)
