"""Chooses where the buffers of synchronous steps live: on the GPU if it has room, else the host."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.base.flat import common_device
from thinwire.base.log import LOG
from thinwire.base.streams import empty_cache, has_streams, memory_of
from thinwire.base.units import format_size
from thinwire.gradients.codec import BITS, encoded_bytes
from thinwire.join_mode.steps.mean import GradientMean
from thinwire.replica.devices import GpuBudget, bytes_on_cards
from thinwire.script.joined.synchronous.support import setting

BUFFER_BYTES = 12
"""What a `GradientMean` keeps for each parameter."""
MIN_BODIES = 4
"""Room is left for the bodies of so many machines, since more may join later."""
FIRST_STEP_COPIES = 3
"""A first step of Adam adds so many copies of the weights: two of state, and one temporary."""


def compile_kernels(params: Sequence[Tensor]) -> None:
    """Compiles a GPU's kernels while no other machine waits for this one."""
    if setting("outer_on") != "cpu":
        kernels.usable(common_device(params[:1]))


class MeanPlacement:
    """Makes the `GradientMean` of each optimizer of this process."""

    def __init__(self) -> None:
        self._largest_fraction = 0.0
        # The bytes that each optimizer has had on a GPU. Later peaks include them.
        self._granted: dict[int, int] = {}
        self._has_logged = False

    def part_ends(self, fraction: float) -> None:
        """Notes that the script has computed this fraction of a batch at once."""
        self._largest_fraction = max(self._largest_fraction, fraction)

    def new_mean(
        self, params: Sequence[Tensor], number: int, machines: int, has_stepped: bool
    ) -> GradientMean:
        """Returns the mean of an optimizer's gradients.

        Args:
            params: the tensors that it trains.
            number: its own.
            machines: in the group.
            has_stepped: whether it has taken two steps in this process, so that its peak is known.
        """
        asked = setting("outer_on")
        if asked == "cpu" or not has_streams(params[0].device):
            return GradientMean(params, number, on_host=asked == "cpu")
        entries = sum(p.numel() for p in params)
        bodies = max(machines, MIN_BODIES) * encoded_bytes(entries, max(BITS))
        needed = BUFFER_BYTES * entries + bodies
        has_fitted = needed <= self._granted.pop(number, 0)
        free = self._free(params, has_stepped)
        if asked == "model" or has_fitted or needed <= free:
            empty_cache()  # Else they would split the free blocks that activations need again.
            with suppress(torch.cuda.OutOfMemoryError):  # Another program may have been quicker.
                mean = GradientMean(params, number)
                self._granted[number] = needed
                return mean
        if not self._has_logged:
            self._has_logged = True
            LOG.info(
                "the script leaves %s of GPU memory, and synchronous steps would use up to %s. So "
                "their buffers are on the host, where they are slower",
                format_size(free), format_size(needed),
            )  # fmt: skip
        return GradientMean(params, number, on_host=True)

    def _free(self, params: Sequence[Tensor], has_stepped: bool) -> int:
        budget = GpuBudget(params[:1])
        budget.step_ends()
        memory = memory_of(params[0].device)
        # Its share grows when another machine leaves.
        unseen = int((memory.peak - memory.used) * (1 / (self._largest_fraction or 1) - 1))
        if not has_stepped:
            unseen += FIRST_STEP_COPIES * bytes_on_cards(list(params))
        return max(0, budget.free().at_peak - unseen - sum(self._granted.values()))
