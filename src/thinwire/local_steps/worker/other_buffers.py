"""Buffers that no round shares: finds those that training changes, and names them."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor, nn

from thinwire.base import piecewise
from thinwire.base.private_apis.torch import saved_buffers, version_of
from thinwire.base.warning import warn
from thinwire.local_steps.worker.site import local

NAMED = 5
"""The most buffers that one warning names."""


class Seen(NamedTuple):
    """A buffer as it was.

    Args:
        mark: identity, version and shape; most writes change one of them.
        dtype: its dtype.
        checksum: of its bytes.
    """

    mark: tuple[object, ...]
    dtype: torch.dtype
    checksum: int


class OtherBuffers:
    """Watches the buffers in a model's `state_dict` that are no running statistics.

    A buffer's values are read only if torch shows a write to it, and in the 1st, 2nd, 4th, ...
    look, since torch does not show writes through `.data` or by a kernel.

    Args:
        model: the model.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model, self._looks = model, 0
        self._seen: dict[str, Seen] | None = None
        self._named: set[str] = set()

    def begin(self, shared: list[Tensor]) -> None:
        """Takes the present values of all buffers but these as the ones to compare with."""
        self._seen = {name: _seen(buffer) for name, buffer in self._buffers(shared).items()}

    def forget(self) -> None:
        """Notes that the program loads a model: the next look finds no change."""
        self._seen = None

    def look(self, shared: list[Tensor], way_out: str) -> None:
        """Warns of the buffers, beside the shared ones, that have changed; of each one once."""
        if (seen := self._seen) is None:
            self._looks = 0
            self.begin(shared)
            return
        self._looks += 1
        reads_all, changed = not self._looks & (self._looks - 1), []
        if not (seen or reads_all):
            return  # Most models have no such buffer, and a search for new ones visits each module.
        for name, buffer in self._buffers(shared).items():
            before = seen.get(name)
            if before is not None and before.mark == _mark(buffer) and not reads_all:
                continue
            now = seen[name] = _seen(buffer)
            # A cast to another dtype, as trainers make it, is the same on all workers.
            if before is None or (before.dtype == now.dtype and before.checksum != now.checksum):
                changed.append(name)
        if not changed:
            return
        self._named.update(changed)
        more = f" and {len(changed) - NAMED} more" * (len(changed) > NAMED)
        warn(
            "own-buffers",
            f"training changes the buffers {', '.join(map(repr, changed[:NAMED]))}{more}. Rounds "
            "share only the running statistics of normalization layers, so each worker keeps its "
            "own values of these, and between rounds state_dict() holds them as they are then, "
            f"beside the weights of the last round. {way_out}",
        )

    def _buffers(self, shared: list[Tensor]) -> dict[str, Tensor]:
        known = {id(buffer) for buffer in shared}
        named = self._model.named_buffers()
        others = {n: b for n, b in named if id(b) not in known and n not in self._named}
        if not others:
            return {}
        saved = {id(b) for module in self._model.modules() for b in saved_buffers(module).values()}
        return {name: buffer for name, buffer in others.items() if id(buffer) in saved}


def _mark(buffer: Tensor) -> tuple[object, ...]:
    if type(local(buffer)) is not Tensor:
        return (type(buffer),)
    return id(buffer), None if buffer.is_inference() else version_of(buffer), buffer.shape


def _seen(buffer: Tensor) -> Seen:
    held = local(buffer)
    plain = type(held) is Tensor and held.layout == torch.strided
    readable = plain and not (held.is_meta or held.is_quantized or held.is_nested or held.is_conj())
    return Seen(_mark(buffer), buffer.dtype, piecewise.checksum(held) if readable else 0)
