"""Fragments: the tensors in F parts that take turns, so that each round moves one part.

    fragments=3, H=12     step  4    8    12   16   20   24
                          round 0    1    2    3    4    5
                          moves a    b    c    a    b    c

Each tensor still gets H local steps between two of its rounds. A round needs one F-th of the bytes,
the time and the memory, and the network is used evenly.

Source: Streaming DiLoCo (arXiv 2501.18512).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

import torch
from torch import Tensor

from thinwire.algorithm.one_round import RoundState
from thinwire.base.flat import ALL, Spans
from thinwire.errors import ConfigError
from thinwire.kernels.conventions import ENTRIES

MOST = ENTRIES
"""The most entries that one round can move: random words are numbered with 32 bits."""
OF = "@"
"""Precedes the fragment's number in the name of a value that is kept for one fragment alone."""


def cut(sizes: Sequence[int], F: int) -> tuple[int, ...]:
    """Returns where each of F parts of these tensors begins, and where the last ends.

    Each part is one or more whole, consecutive tensors, and the largest part is as small as
    possible.

    Args:
        sizes: entries of each tensor.
        F: the number of parts.

    Raises:
        ConfigError: there are fewer than F tensors.

    Example:
        >>> cut([30, 10, 10, 25, 5], 3)
        (0, 1, 3, 5)
    """
    if len(sizes) < F:
        raise ConfigError(
            f"fragments={F}: the model has {len(sizes)} tensors that train, but each fragment "
            f"needs one; give fragments={len(sizes)} or fewer"
        )
    low, high = max(*sizes, -(-sum(sizes) // F)), sum(sizes)
    while low < high:
        middle = (low + high) // 2
        if len(_filled(sizes, F, middle)) <= F + 1:
            high = middle
        else:
            low = middle + 1
    return _filled(sizes, F, low)


def check_length(sizes: Sequence[int], F: int) -> None:
    """Raises a ConfigError if a round would move more than `MOST` entries.

    Args:
        sizes: entries of each tensor that this rank sends.
        F: the number of parts that take turns.
    """
    if sum(sizes) <= MOST:
        return
    longest = max(sum(sizes[a:b]) for a, b in pairwise(cut(sizes, F)))
    if longest > MOST:
        raise ConfigError(
            f"a round would move {longest} parameters at a time, but it can move {MOST} at most: "
            f"give fragments={-(-sum(sizes) // MOST) * 2}, or shard the model inside a site, where "
            "each rank sends only its part"
        )


def _filled(sizes: Sequence[int], F: int, most: int) -> tuple[int, ...]:
    """Returns parts that hold at most `most` entries; each is filled before the next begins."""
    starts, held = [0], 0
    for t, size in enumerate(sizes):
        left = len(sizes) - t
        # Each later part needs a tensor, too.
        short = left <= F - len(starts) and t > starts[-1]
        if (held + size > most and t > starts[-1]) or short:
            starts.append(t)
            held = 0
        held += size
    return (*starts, len(sizes))


@dataclass(frozen=True)
class Fragment:
    """One part of a model's flat vector.

    Args:
        number: the part's number, from 0.
        tensors: its tensors among the model's.
        entries: its entries in the flat vector.
        spans: the layout of its tensors.
    """

    number: int
    tensors: slice
    entries: slice
    spans: Spans

    def of(self, state: RoundState) -> RoundState:
        """Returns the state with which a round of this fragment begins, as views of the whole."""
        exchange_state, outer = self._of(state.exchange_state), self._of(state.outer)
        return RoundState(state.anchor[self.entries], exchange_state, outer, state.round)

    def into(self, state: RoundState, after: RoundState) -> RoundState:
        """Returns the whole state after a round of this fragment.

        Args:
            state: the whole state before the round; its vectors are overwritten.
            after: the state that the round returned.
        """
        state.anchor[self.entries] = after.anchor
        exchange_state = self._into(state.exchange_state, after.exchange_state)
        outer = self._into(state.outer, after.outer)
        return RoundState(state.anchor, exchange_state, outer, after.round)

    def _of(self, held: Mapping[str, Tensor]) -> dict[str, Tensor]:
        own, end = {}, f"{OF}{self.number}"
        for name, value in held.items():
            if OF not in name:
                own[name] = value[self.entries]
            elif name.endswith(end):
                own[name.removesuffix(end)] = value
        return own

    def _into(self, held: Mapping[str, Tensor], after: Mapping[str, Tensor]) -> dict[str, Tensor]:
        end = f"{OF}{self.number}"
        whole = {name: value for name, value in held.items() if not name.endswith(end)}
        for name, value in after.items():
            if name in whole:
                whole[name][self.entries] = value
            else:
                whole[name + end] = value
        return whole


class Whole(Fragment):
    """All of a model that does not take turns: its rounds have the worker's own state, no view."""

    def of(self, state: RoundState) -> RoundState:
        """Returns the state as it is."""
        return state

    def into(self, state: RoundState, after: RoundState) -> RoundState:
        """Returns the state that the round returned."""
        return after


def whole_model(spans: Spans) -> tuple[Fragment]:
    """Returns a model as the one part that every round moves."""
    return (Whole(0, ALL, slice(0, spans.d), spans),)


def fragments_of(spans: Spans, sizes: Sequence[int], F: int) -> tuple[Fragment, ...]:
    """Returns the F fragments of a model, the same ones on all ranks.

    Args:
        spans: the layout of this rank's parts of the tensors.
        sizes: entries of each whole tensor, of which all ranks of a site hold parts.
        F: the number of fragments.
    """
    cuts, starts = cut(sizes, F), spans.starts.tolist()
    return tuple(
        Fragment(
            number,
            slice(a, b),
            slice(starts[a], starts[b]),
            Spans(spans.names[a:b], spans.shapes[a:b], spans.shares[a:b]),
        )
        for number, (a, b) in enumerate(pairwise(cuts))
    )


def concatenated(
    fragments: Sequence[Fragment],
    first: Callable[[Fragment], Mapping[str, Tensor]],
    dtypes: Mapping[str, torch.dtype],
) -> dict[str, Tensor]:
    """Returns the fragments' first states as one, made one fragment at a time.

    Vectors over the parameters are concatenated; other values are kept for each fragment.

    Args:
        fragments: all of a model.
        first: returns a fragment's first values by name.
        dtypes: by name, for vectors that are kept in another dtype.
    """
    d = fragments[-1].entries.stop
    vectors: dict[str, Tensor] = {}
    others: dict[str, Tensor] = {}

    def take(fragment: Fragment) -> None:
        for name, value in first(fragment).items():
            over_parameters = value.is_floating_point() and value.shape == (fragment.spans.d,)
            if over_parameters and fragment is fragments[0]:
                vectors[name] = value.new_empty(d, dtype=dtypes.get(name, value.dtype))
            if name in vectors:
                vectors[name][fragment.entries] = value
            else:
                others[f"{name}{OF}{fragment.number}"] = value

    for fragment in fragments:
        take(fragment)
    return vectors | others


def steps_to(round: int, H: int, F: int) -> int:
    """Returns the local steps between the round before and this one: H in all over F rounds.

    Example:
        >>> [steps_to(round, H=10, F=4) for round in range(5)]
        [2, 3, 2, 3, 2]
    """
    turn = round % F
    return H * (turn + 1) // F - H * turn // F
