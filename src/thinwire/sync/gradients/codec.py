"""The gradient codec: quantizes flat buffers to a few bits per element, with error feedback.

    u        = factor * gradient + residual             encode, on each worker
    body     = quantize(u / weights(sizes)), block by block
    residual = u - decode(own body)                     apply, on each worker, with all bodies
    gradient = factor * sum of decode(body)
    sizes    = moving average of |gradient|

Adam divides each element by its recent magnitude (its *size*), which amplifies the errors of small
elements. So small elements are rounded in finer steps. The sizes come from the mean gradients, so
they are identical on all workers, and need not be sent.

The codec is biased, and the residual carries the bias. A 0 in u decodes to 0 at every width.
Magnitudes below 2**-80 count as 0. `thinwire/algorithm/serialization/FORMAT.md` describes a body.

Source: Qsparse-local-SGD (arXiv 1906.02367) with H = 1.
Differs: it compresses gradients before the optimizer, and scales their entries.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import copy
from functools import lru_cache
from typing import NoReturn

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.base import host
from thinwire.base.arguments import in_range, one_of, whole
from thinwire.errors import ConfigError, FrameError
from thinwire.kernels import gradient_format as form

BITS = form.BITS
"""The supported numbers of bits per element. A block's scales add a quarter of a bit."""
_MAX_ENTRIES = 1 << 62


@lru_cache(256, typed=True)
def encoded_bytes(entries: int, bits: int) -> int:
    """Returns the exact size in bytes of a body, which is an encoded gradient.

    Example:
        >>> encoded_bytes(1280, 4)
        680
    """
    check_bits("encoded_bytes", bits)
    return form.body_bytes(entries, bits)


class GradientCodec:
    """Encodes one worker's gradients, and turns the bodies of all workers into their sum.

    Args:
        entries: the number of elements of a gradient.
        device: the device of the gradients, the bodies and the codec's state.

    Attributes:
        residual: (entries,) float32, the accumulated compression error, in the unit of u.
        sizes: (entries,) float32, each element's recent magnitude. It must be bit-identical on all
            workers, and stays so if all apply the same bodies with the same factor. A new worker
            takes a copy of it, and keeps its residual of zeros.
        device: the device of the gradients, the bodies and the codec's state.
        never: a tensor with a single False on that device, for kernels that take a `skip` flag.
    """

    def __init__(self, entries: int, device: torch.device) -> None:
        whole(self, "entries", entries, 1, _MAX_ENTRIES)
        self.entries = entries
        self.residual = host.untouched_zeros(entries, device)
        self.sizes = host.untouched_zeros(entries, device)
        self.device = self.sizes.device
        self.never = torch.zeros(1, dtype=torch.bool, device=device)

    def part(self, entries: slice) -> GradientCodec:
        """Returns a codec for a range of whole blocks, which shares this codec's state."""
        part = copy(self)
        part.residual = self.residual[entries]
        part.sizes = self.sizes[entries]
        part.entries = len(part.sizes)
        return part

    def copy_of_blocks(self, blocks: Tensor) -> GradientCodec:
        """Returns a codec for the blocks with the given indices, with a copy of their state."""
        part = copy(self)
        part.residual = self.residual.view(-1, form.BLOCK).index_select(0, blocks).view(-1)
        part.sizes = self.sizes.view(-1, form.BLOCK).index_select(0, blocks).view(-1)
        part.entries = len(part.sizes)
        return part

    def encode(self, gradient: Tensor, bits: int, factor: float = 1.0) -> Tensor | None:
        """Returns the body of u = factor * gradient + residual. The codec does not change.

        Args:
            gradient: (entries,) float32; it is overwritten with u, which `apply` needs.
            bits: one of `BITS`; it may differ from step to step.
            factor: multiplies the gradient, such as the number of tokens divided by the loss scale.

        Returns:
            (encoded_bytes,) uint8 on the device, or None if an element of u is not finite. An
            element above 2**96 may count as not finite, too.
        """
        body = self.encode_marked(gradient, bits, factor)
        return None if self.has_overflow(body).item() else body

    def encode_marked(self, gradient: Tensor, bits: int, factor: float = 1.0) -> Tensor:
        """Like `encode`, but marks an overflow in the body, which avoids a device sync."""
        self._check_arguments(gradient, bits, factor)
        encode = kernels.active(self.device).encode_gradient
        return encode(gradient.detach(), self.residual, self.sizes, bits, factor)

    def has_overflow(self, body: Tensor) -> Tensor:
        """Returns whether a body from `encode_marked` has overflowed, as a bool on its device."""
        return form.has_overflow(body, form.blocks_of(self.entries))

    def check(self, body: Tensor, bits: int) -> None:
        """Validates a received body, on any device. A valid body decodes to finite numbers.

        Raises:
            FrameError: the body has the wrong size, or an invalid scale.
        """
        self._check_size(body, bits)
        scales = form.scales_of(body, self.entries)
        is_invalid = (scales.clamp(form.LEAST_SCALE, form.MOST_SCALE) != scales) & (scales != 0)
        if is_invalid.any():
            index = int(is_invalid.nonzero()[0])
            raise FrameError(
                f"block {index // 2} of a gradient's body has the scale "
                f"{scales.view(torch.bfloat16)[index].item():g}, but a scale is 0 or lies between "
                "2**-96 and 2**100: the body is damaged, and must not be applied"
            )

    def apply(
        self, gradient: Tensor, bodies: Sequence[Tensor], bits: int, local_index: int | None,
        factor: float = 1.0, *, skip: Tensor | None = None,
    ) -> None:  # fmt: skip
        """Overwrites the gradient with factor * the sum of the bodies, and updates the state.

        Args:
            gradient: (entries,) float32, which holds u from `encode`; anything if
                `local_index` is None.
            bodies: one or more, on the device, in the same order on all workers. Each is from
                this worker's `encode`, or has passed `check`.
            bits: the number of bits per element with which all bodies were encoded.
            local_index: the index of this worker's body in `bodies`. If None, the worker has sent
                no body, and its residual does not change.
            factor: multiplies the sum, such as 1 / total tokens. It must be equal on all workers.
            skip: one bool on the device, for bodies of `encode_marked`. If it is set, the gradient
                becomes NaN, and the codec does not change.

        Raises:
            FrameError: a body has the wrong size; nothing has changed.
        """
        self._check_arguments(gradient, bits, factor)
        if not bodies:
            raise ConfigError("GradientCodec: bodies is empty; pass at least one, or skip the step")
        if local_index is not None and not (
            type(local_index) is int and 0 <= local_index < len(bodies)
        ):
            whole(self, "local_index", local_index, 0, len(bodies) - 1)
        for body in bodies:
            self._check_size(body, bits)
            if body.device != self.device:
                self._refuse_device("a body", body)
        vectors = gradient.detach(), self.residual, self.sizes
        body_index = -1 if local_index is None else local_index
        flag = self.never if skip is None else skip.view(1)
        kernels.active(self.device).apply_gradients(vectors, bodies, bits, body_index, factor, flag)

    def apply_decoded(self, total: Tensor, factor: float, skip: Tensor | None = None) -> None:
        """Like `apply`, for a sum that is decoded already. The residual does not change."""
        self._check_arguments(total, max(BITS), factor)
        vectors = total, self.residual, self.sizes
        flag = self.never if skip is None else skip.view(1)
        kernels.active(self.device).apply_gradients(vectors, [], max(BITS), -1, factor, flag)

    def encode_sum(self, u: Tensor, bodies: Sequence[Tensor], bits: int) -> Tensor:
        """Adds the bodies of other workers to u, and returns the marked body of that sum.

        The codec does not change. The owner of a shard uses this together with `keep_error`.
        """
        total = torch.zeros_like(u)
        if bodies:
            self._with_scratch_sizes().apply(total, bodies, bits, None)
        body = kernels.active(self.device).encode_gradient(total, u, self.sizes, bits, 1.0)
        u.copy_(total)
        return body

    def keep_error(self, u: Tensor, body: Tensor, bits: int, skip: Tensor | None = None) -> None:
        """Sets the residual to u - decode(body), and overwrites u. The sizes do not change."""
        self._with_scratch_sizes().apply(u, [body], bits, 0, skip=skip)

    def _with_scratch_sizes(self) -> GradientCodec:
        """Returns a codec with a scratch copy of the sizes, which only the mean may update."""
        scratch = copy(self)
        scratch.sizes = self.sizes.clone()
        return scratch

    def state_dict(self) -> dict[str, Tensor]:
        """Returns the residual and the sizes; as in torch, they are not copied."""
        return {"residual": self.residual, "sizes": self.sizes}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Copies a state that `state_dict` has returned, from any device.

        Raises:
            ConfigError: the state does not fit this codec; nothing has changed.
        """
        check_state(state, self.entries, "GradientCodec")
        self.residual.copy_(state["residual"])
        self.sizes.copy_(state["sizes"])

    def _check_arguments(self, gradient: Tensor, bits: int, factor: float) -> None:
        # This runs for each bucket in each step, so typical arguments skip the general checks.
        if type(bits) is not int or bits not in BITS:
            check_bits(self, bits)
        if type(factor) is not float or not -host.LARGEST <= factor <= host.LARGEST:
            in_range(self, "factor", factor, -host.LARGEST, host.LARGEST)
        if not _is_vector(gradient, torch.float32, self.entries):
            raise ConfigError(
                f"GradientCodec: the gradient is {_described(gradient)}; copy it into a contiguous "
                f"buffer of ({self.entries},) torch.float32"
            )
        if gradient.device != self.device:
            self._refuse_device("the gradient", gradient)

    def _refuse_device(self, name: str, tensor: Tensor) -> NoReturn:
        raise ConfigError(f"GradientCodec: {name} is on {tensor.device}; move it to {self.device}")

    def _check_size(self, body: Tensor, bits: int) -> None:
        expected = encoded_bytes(self.entries, bits)
        if not _is_vector(body, torch.uint8, expected):
            raise FrameError(
                f"a gradient's body is {_described(body)}, but {self.entries} elements of {bits} "
                f"bits take {expected} contiguous bytes: all workers must train the same "
                "parameters, with the same bits"
            )


def check_bits(owner: object, bits: int) -> None:
    """Raises a ConfigError unless bits is one of `BITS`."""
    one_of(owner, "bits", bits, BITS)
    whole(owner, "bits", bits, min(BITS), max(BITS))  # 4.0 is equal to 4.


def check_state(state: Mapping[str, Tensor], entries: int, owner: str) -> None:
    """Raises a ConfigError unless a stored state has a valid residual and sizes of that length."""
    for name, minimum in (("residual", -host.LARGEST), ("sizes", 0.0)):
        vector = state.get(name)
        if vector is None or not _is_vector(vector, torch.float32, entries):
            raise ConfigError(
                f"{owner}: the stored {name!r} is {_described(vector)}, not ({entries},) "
                "torch.float32; load a state that was saved with the same parameters"
            )
        low, high = (bound.item() for bound in torch.aminmax(vector))
        if not minimum <= low <= high <= host.LARGEST:
            raise ConfigError(
                f"{owner}: the stored {name!r} has values from {low:g} to {high:g}, so it is "
                "damaged; load an earlier state, or continue without one"
            )


def _is_vector(value: object, dtype: torch.dtype, length: int) -> bool:
    if not isinstance(value, Tensor):
        return False
    return value.dtype == dtype and value.shape == (length,) and value.is_contiguous()


def _described(value: object) -> str:
    if not isinstance(value, Tensor):
        return "missing" if value is None else f"a {type(value).__name__}"
    gaps = "" if value.is_contiguous() else " with gaps"
    return f"{tuple(value.shape)} {value.dtype}{gaps}"
