"""The device that holds a worker's state, and the GPU memory that the script leaves free for it.

local_steps/runtime/placement.py chooses the device from that memory.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple
from weakref import WeakSet

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.one_round import RoundState
from thinwire.base import flat, host
from thinwire.base.private_apis.torch import is_sharded
from thinwire.base.streams import has_streams, memory_of
from thinwire.kernels import usable
from thinwire.local_steps.worker.settings import Settings
from thinwire.local_steps.worker.site import local

_OF_PROCESS: WeakSet[GpuBudget] = WeakSet()
"""A script with two optimizers has two workers, which must not count on the same memory."""


class Bytes(NamedTuple):
    """An amount of GPU memory in bytes, at the peak of a step and between two steps."""

    at_peak: int
    between: int

    def hold(self, needed: Bytes) -> bool:
        """Returns whether `needed` fits into this memory, at the peak and between steps."""
        return needed.at_peak <= self.at_peak and needed.between <= self.between


class GpuBudget:
    """Measures the GPU memory that a script's first steps leave free; until then nothing fits.

    Args:
        params: the model's tensors. If none is on a GPU, nothing is measured and everything fits.

    Attributes:
        cards: the GPUs that hold these tensors.
        steps: the number of steps measured.
        has_skipped: whether a gradient scaler has skipped a step.
        is_measuring: True until local_steps/runtime/placement.py has reserved memory for rounds.
        overlaps: whether there is enough memory for a late round.
    """

    def __init__(self, params: Sequence[Tensor] = ()) -> None:
        self.cards = [card for card in dict.fromkeys(p.device for p in params) if has_streams(card)]
        self.steps, self.is_measuring, self.overlaps = 0, bool(self.cards), True
        self._used = dict.fromkeys(self.cards, Bytes(0, 0))
        self._taken = self._left = 0
        self.has_skipped = False

    def step_is_skipped(self) -> None:
        """Excludes a skipped step from the count, since the optimizer may have no state yet."""
        if self.is_measuring:
            self.steps, self.has_skipped = self.steps - 1, True

    def step_ends(self) -> None:
        """Records the memory use after every step, since a script may reset torch's counters."""
        if self.is_measuring:
            self.steps += 1
            for card, most in self._used.items():
                self._used[card] = Bytes(*map(max, most, memory_of(card)[1:]))

    def free(self) -> Bytes:
        """Returns the memory that steps leave free on the fullest GPU, minus a reserve."""
        each = []
        for card, used in self._used.items():
            usable = memory_of(card).usable
            usable -= sum(other._taken for other in _OF_PROCESS if card in other.cards)
            # The reserve covers fragmentation and longer batches. It never takes all free memory,
            # since the adapters of a large model need only a little.
            reserve = max(0, min(used.at_peak // 10, (usable - used.at_peak) // 2))
            each.append([max(0, usable - reserve - n) for n in used])
        return Bytes(*map(min, zip(*each, strict=True)))

    def reserve(self, taken: int, left: int, overlaps: bool) -> None:
        """Records the bytes reserved for rounds and the bytes left for copies; ends measuring."""
        self._taken, self._left, self.overlaps, self.is_measuring = taken, left, overlaps, False
        _OF_PROCESS.add(self)

    def fits(self, *values: Any) -> bool:
        """Returns whether copies of all tensors in these values fit on the GPU during a step."""
        return not self.cards or bytes_on_cards(values) <= self._left

    def copier(self, *values: Any) -> Callable[[Tensor], Tensor]:
        """Returns a copy function: `clone` if copies of these values fit, else `copy_to_host`."""
        return Tensor.clone if self.fits(values) else copy_to_host


class StatePlacement:
    """Tracks the device and the precision in which a worker keeps its round state.

    Args:
        params: this rank's parts of the tensors that rounds update.
        settings: the worker's settings.
        budget: the free GPU memory.

    Attributes:
        card: the device for the state if it fits there; the host for a model that is on the host.
        device: the device that holds the state now.
        is_narrowed: whether the residual is in bfloat16, because float32 does not fit.
    """

    def __init__(self, params: Sequence[Tensor], settings: Settings, budget: GpuBudget) -> None:
        on_device = settings.exchange.on_device and settings.outer_on == "model"
        # If the device cannot run the kernels, this fails now rather than in the first round.
        self.card = usable(flat.common_device(params) if on_device else host.CPU)
        kernels.active(self.card)
        undecided = budget.is_measuring and settings.is_open("outer_on")
        self.device = host.CPU if undecided else self.card
        self.budget, self.is_narrowed = budget, False

    def move(self, state: RoundState, device: torch.device, narrow: bool) -> RoundState:
        """Moves the state to a device; with `narrow`, the residual is bfloat16 from now on."""
        self.device, self.is_narrowed = device, narrow
        return self.narrowed(state).to(device)

    def narrowed(self, state: RoundState) -> RoundState:
        """Returns the state with its residual in the chosen precision."""
        if not self.is_narrowed or "residual" not in (held := state.exchange_state):
            return state
        return replace(state, exchange_state={**held, "residual": held["residual"].bfloat16()})

    def copy_on_card(self, vector: Tensor) -> Tensor:
        """Returns a copy for the script, on a device that does not depend on the free memory."""
        return vector.clone() if vector.device == self.card else vector.to(self.card)


def copy_to_host(tensor: Tensor) -> Tensor:
    """Returns a copy on the host; the copy of a DTensor stays on the devices of its mesh."""
    return tensor.clone() if is_sharded(tensor) else tensor.to(host.CPU, copy=True)


def copied(state: dict[str, Any], copier: Callable[[Tensor], Tensor]) -> dict[str, Any]:
    """Deep-copies an optimizer's state dict; `copier` chooses the device of the state tensors."""
    # Tensors in param groups, such as a learning rate, stay: a load would not move them back.
    moved = _on_cards(state.get("state")) if copier is copy_to_host else ()
    return copy.deepcopy(state, {id(t): copier(t.detach()) for t in moved})


def bytes_on_cards(value: Any) -> int:
    """Returns the bytes that the tensors in nested lists and dicts take on this rank's GPUs."""
    return sum(local(t).nbytes for t in _on_cards(value))


def _on_cards(value: Any) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        if value.device.type == "cuda" and value.layout == torch.strided:
            yield value
    elif isinstance(value, Mapping | list | tuple):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from _on_cards(each)
