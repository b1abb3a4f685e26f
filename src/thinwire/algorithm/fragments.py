"""Fragments: the model's tensors in F parts, of which each round exchanges one, in turn.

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

MAX_ROUND_ELEMENTS = ENTRIES
"""The maximum number of elements in one round, since random words are numbered with 32 bits."""
FRAGMENT_SEPARATOR = "@"
"""Separates the name of a per-fragment state entry from the fragment's number."""


def cut(sizes: Sequence[int], F: int) -> tuple[int, ...]:
    """Splits tensors into F parts; returns each part's first tensor, then the number of tensors.

    Each part is one or more whole, consecutive tensors, and the largest part is as small as
    possible.

    Args:
        sizes: the number of elements in each tensor.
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
        if len(_greedy_cut(sizes, F, middle)) <= F + 1:
            high = middle
        else:
            low = middle + 1
    return _greedy_cut(sizes, F, low)


def check_length(sizes: Sequence[int], F: int) -> None:
    """Raises a ConfigError if a round would exchange more than `MAX_ROUND_ELEMENTS` elements.

    Args:
        sizes: the number of elements in each tensor that this rank sends.
        F: the number of fragments.
    """
    if sum(sizes) <= MAX_ROUND_ELEMENTS:
        return
    longest = max(sum(sizes[a:b]) for a, b in pairwise(cut(sizes, F)))
    if longest > MAX_ROUND_ELEMENTS:
        raise ConfigError(
            f"a round would move {longest} parameters at a time, but it can move "
            f"{MAX_ROUND_ELEMENTS} at most: "
            f"give fragments={-(-sum(sizes) // MAX_ROUND_ELEMENTS) * 2}, or shard the model "
            "inside a site, where each rank sends only its part"
        )


def _greedy_cut(sizes: Sequence[int], F: int, max_elements: int) -> tuple[int, ...]:
    """Like `cut`, but fills each part with up to `max_elements` elements before the next begins."""
    starts, part_size = [0], 0
    for t, size in enumerate(sizes):
        tensors_left = len(sizes) - t
        # Each later part needs a tensor, too.
        must_cut = tensors_left <= F - len(starts) and t > starts[-1]
        if (part_size + size > max_elements and t > starts[-1]) or must_cut:
            starts.append(t)
            part_size = 0
        part_size += size
    return (*starts, len(sizes))


@dataclass(frozen=True)
class Fragment:
    """One part of a model's flat vector.

    Args:
        number: the part's number, from 0.
        tensors: the range of the fragment's tensors among the model's tensors.
        entries: the range of the fragment's elements in the flat vector.
        spans: the names and shapes of the fragment's tensors.
    """

    number: int
    tensors: slice
    entries: slice
    spans: Spans

    def of(self, state: RoundState) -> RoundState:
        """Returns this fragment's part of the whole model's state, as views."""
        exchange_state = self._select_state(state.exchange_state)
        outer = self._select_state(state.outer)
        return RoundState(state.anchor[self.entries], exchange_state, outer, state.round)

    def into(self, state: RoundState, after: RoundState) -> RoundState:
        """Returns the whole state after a round of this fragment.

        Args:
            state: the whole state before the round; its vectors are overwritten.
            after: the state that the round returned.
        """
        state.anchor[self.entries] = after.anchor
        exchange_state = self._merge_state(state.exchange_state, after.exchange_state)
        outer = self._merge_state(state.outer, after.outer)
        return RoundState(state.anchor, exchange_state, outer, after.round)

    def _select_state(self, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
        selected, suffix = {}, f"{FRAGMENT_SEPARATOR}{self.number}"
        for name, value in state.items():
            if FRAGMENT_SEPARATOR not in name:
                selected[name] = value[self.entries]
            elif name.endswith(suffix):
                selected[name.removesuffix(suffix)] = value
        return selected

    def _merge_state(
        self, state: Mapping[str, Tensor], after: Mapping[str, Tensor]
    ) -> dict[str, Tensor]:
        suffix = f"{FRAGMENT_SEPARATOR}{self.number}"
        merged = {name: value for name, value in state.items() if not name.endswith(suffix)}
        for name, value in after.items():
            if name in merged:
                merged[name][self.entries] = value
            else:
                merged[name + suffix] = value
        return merged


class Whole(Fragment):
    """An unfragmented model, whose rounds use the worker's state itself instead of views."""

    def of(self, state: RoundState) -> RoundState:
        """Returns the state as it is."""
        return state

    def into(self, state: RoundState, after: RoundState) -> RoundState:
        """Returns the state that the round returned."""
        return after


def whole_model(spans: Spans) -> tuple[Fragment]:
    """Returns the whole model as a single fragment."""
    return (Whole(0, ALL, slice(0, spans.d), spans),)


def split_into_fragments(spans: Spans, sizes: Sequence[int], F: int) -> tuple[Fragment, ...]:
    """Returns the F fragments of a model, the same ones on all ranks.

    Args:
        spans: the layout of this rank's parts of the tensors.
        sizes: the number of elements in each whole tensor, before sharding.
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
    """Builds the initial state of each fragment in turn, and combines them into one state.

    Vectors over the parameters are concatenated; other values are kept for each fragment.

    Args:
        fragments: all fragments of the model.
        first: returns a fragment's initial values by name.
        dtypes: the dtypes of vectors that are stored in a different dtype, by name.
    """
    d = fragments[-1].entries.stop
    vectors: dict[str, Tensor] = {}
    per_fragment: dict[str, Tensor] = {}

    def add_fragment(fragment: Fragment) -> None:
        for name, value in first(fragment).items():
            over_parameters = value.is_floating_point() and value.shape == (fragment.spans.d,)
            if over_parameters and fragment is fragments[0]:
                vectors[name] = value.new_empty(d, dtype=dtypes.get(name, value.dtype))
            if name in vectors:
                vectors[name][fragment.entries] = value
            else:
                per_fragment[f"{name}{FRAGMENT_SEPARATOR}{fragment.number}"] = value

    for fragment in fragments:
        add_fragment(fragment)
    return vectors | per_fragment


def steps_to(round: int, H: int, F: int) -> int:
    """Returns the number of local steps since the previous round; F rounds have H steps in total.

    Example:
        >>> [steps_to(round, H=10, F=4) for round in range(5)]
        [2, 3, 2, 3, 2]
    """
    turn = round % F
    return H * (turn + 1) // F - H * turn // F
