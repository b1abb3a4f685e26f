"""Chooses where synchronous steps keep the residuals: on the GPU if it has room, else the host.

A *residual* is what compression has left out of earlier gradients, and a *body* is an encoded
bucket of gradients. A `GradientMean` holds both for one optimizer.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from thinwire import kernels
from thinwire.base import host
from thinwire.base.flat import common_device
from thinwire.base.log import LOG
from thinwire.base.streams import empty_cache, has_streams, memory_of
from thinwire.base.units import format_size
from thinwire.local_steps.worker.devices import GpuBudget, bytes_on_cards
from thinwire.sync.gradients.layout import TensorShape
from thinwire.sync.gradients.partition import MAX_BUCKET, split_into_buckets
from thinwire.sync.gradients.placement import codec_device
from thinwire.sync.gradients.scales import needs_unbiased_scale
from thinwire.sync.reducer.mean import GradientMean

BYTES_PER_PARAMETER = 2 + 2.1
"""The bytes of a residual, and of this machine's own bodies at the widest width."""
SCRATCH_BYTES = 18
"""The bytes for each element of one bucket at a low-rank width: two float32 copies, and the
temporaries of CUDA graphs. A third member's copy fits in what such a width saves on the bodies."""
FIRST_STEP_COPIES = 3
"""Adam's first step allocates this many copies of the weights: two of state, and one temporary."""


def compile_kernels(params: Sequence[Tensor], outer_on: object) -> None:
    """Compiles the GPU kernels early, while no other machine is waiting for this machine."""
    if outer_on != "cpu":
        codec_device(common_device(params[:1]))


def load_host_kernels(params: Sequence[Tensor]) -> None:
    """Imports the kernels for a model on the CPU. Call it before a wait for another machine."""
    if all(p.is_cpu for p in params):
        kernels.for_gradients(host.CPU)


def needed_bytes(params: Sequence[Tensor]) -> int:
    """Returns the most memory that a `GradientMean` of these tensors takes."""
    shapes = [TensorShape.of(p.shape) for p in params]
    sizes = [shape.entries for shape in shapes]
    buckets = (sum(sizes[index] for index in bucket) for bucket in split_into_buckets(shapes))
    scratch = SCRATCH_BYTES * min(MAX_BUCKET, max(buckets))
    return int(BYTES_PER_PARAMETER * sum(sizes)) + scratch


class MeanPlacement:
    """Makes the `GradientMean` of each optimizer of this process.

    Args:
        outer_on: the value of `--set outer_on`: "cpu", "model" (its device), or None to choose.
        get_modules: returns the modules that hold the tensors of the mean with a given number.
        get_optimizers: returns the optimizers that train those tensors.
    """

    def __init__(
        self,
        outer_on: object,
        get_modules: Callable[[int], Sequence[nn.Module]],
        get_optimizers: Callable[[int], Sequence[Optimizer | None]],
    ) -> None:
        self._get_optimizers = get_optimizers
        self._outer_on = outer_on
        self._get_modules = get_modules
        self._largest_fraction = 0.0
        # The bytes that each optimizer has had on a GPU. Later peaks include them.
        self._granted_bytes: dict[int, int] = {}
        self._has_logged = False

    def part_ends(self, fraction: float) -> None:
        """Notes that the script has computed this fraction of a batch at once."""
        self._largest_fraction = max(self._largest_fraction, fraction)

    def new_mean(self, params: Sequence[Tensor], number: int, has_stepped: bool) -> GradientMean:
        """Creates the `GradientMean` for an optimizer's gradients.

        Args:
            params: the tensors that the optimizer trains.
            number: the number of the mean.
            has_stepped: whether the optimizer has taken two steps in this process, so that the
                peak memory use is known.
        """
        outer_on = self._outer_on
        make_mean = partial(
            GradientMean,
            params,
            number,
            modules=self._get_modules(number),
            is_unbiased=needs_unbiased_scale(self._get_optimizers(number)),
        )
        if outer_on == "cpu" or not has_streams(params[0].device):
            return make_mean(on_host=outer_on == "cpu")
        needed = needed_bytes(params)
        has_fitted = needed <= self._granted_bytes.pop(number, 0)
        free = self._free_bytes(params, has_stepped)
        if outer_on == "model" or has_fitted or needed <= free:
            empty_cache()  # Else the buffers would split free blocks that activations need again.
            with suppress(torch.cuda.OutOfMemoryError):  # Another program may have been quicker.
                mean = make_mean()
                self._granted_bytes[number] = needed
                return mean
        if not self._has_logged:
            self._has_logged = True
            LOG.info(
                "the script leaves %s of GPU memory free, but synchronous steps need up to %s. "
                "Their buffers stay in host memory, which is slower",
                format_size(free), format_size(needed),
            )  # fmt: skip
        return make_mean(on_host=True)

    def _free_bytes(self, params: Sequence[Tensor], has_stepped: bool) -> int:
        """Estimates the GPU memory that stays free at the script's highest future peak."""
        budget = GpuBudget(params[:1])
        budget.step_ends()
        memory = memory_of(params[0].device)
        # If the others leave, the activations (peak - used) grow to those of a whole batch.
        future_bytes = int((memory.peak - memory.used) * (1 / (self._largest_fraction or 1) - 1))
        if not has_stepped:
            future_bytes += FIRST_STEP_COPIES * bytes_on_cards(list(params))
        return max(0, budget.free().at_peak - future_bytes - sum(self._granted_bytes.values()))
