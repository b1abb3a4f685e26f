"""One list of comparisons with the definition, for every table of fast kernels."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest
import torch

from tests.kernels.kernel_cases import KEY, same, some_counts
from thinwire.base import host
from thinwire.kernels import Entries, reference


@dataclass
class Compared:
    """A table of kernels and the device of its vectors; `brief` suits a slow interpreter."""

    table: Any
    device: torch.device = host.CPU
    brief: bool = False

    def __call__(self, operation: str, vectors: list, *rest: Any) -> Any:
        """Asserts equal results and equally changed vectors; returns the defined result."""
        sides = []
        for table, device in ((self.table, self.device), (reference, host.CPU)):
            copies = [None if v is None else v.clone().to(device) for v in vectors]
            result = getattr(table, operation)(*copies, *rest)
            sides.append([*copies, *(result if isinstance(result, tuple) else [result])])
        for mine, defined in zip(*sides, strict=True):
            if isinstance(defined, torch.Tensor):
                same(mine.cpu(), defined)
            else:
                assert mine == defined, operation
        return result


def measures(agreed: Compared, v, starts) -> None:
    for kind in ("l1", "l2", "max"):
        agreed("norms", [v], starts, kind)
    agreed("extrema", [v], starts)
    assert agreed("first_nonfinite", [v], starts) == agreed("divide", [v], 3, starts) == -1


def selections(agreed: Compared, v, starts) -> None:
    for share in (3,) if agreed.brief else (1, 2, 10, 50):
        counts = some_counts(starts, share)
        agreed("topk", [v], starts, counts)
        agreed("randk", [], starts, counts, KEY)


def rounding_around_zero(agreed: Compared, v, starts) -> None:
    for kind in ("l2",) if agreed.brief else ("l1", "l2", "max"):
        norm = reference.norms(v, starts, kind)
        for levels in (7,) if agreed.brief else (1, 15, 32767):
            packed = agreed("quantize", [v], starts, norm, levels, KEY)
            codes(agreed, v, packed, 2 * levels, starts, -levels * norm.double(), norm.double())


def rounding_upwards(agreed: Compared, v, starts) -> None:
    low, high = reference.extrema(v, starts)
    for levels in (15,) if agreed.brief else (1, 15, 65535):
        step = (high / levels - low / levels).clamp(max=host.LARGEST)
        packed = agreed("quantize_levels", [v], starts, low, step, levels, KEY)
        if not agreed.brief:
            codes(agreed, v, packed, levels, starts, low.double(), step.double())
    agreed("signs", [v], starts)


def codes(agreed: Compared, v, packed, top: int, *scales) -> None:
    width = top.bit_length()
    agreed("fit", [v, packed], width, *scales)
    agreed("decode", [packed], width, *scales)
    assert 0 <= agreed("largest_code", [packed], len(v), width) <= top


def accumulation(agreed: Compared, v, starts) -> None:
    index, total = reference.topk(v, starts, some_counts(starts, 10)), v.clone()
    for weight in (1.0, -1.0, 0.3)[agreed.brief :]:
        for added in ([v[index], index], [v, None]):
            there = Entries(*(t if t is None else t.to(agreed.device) for t in added))
            mine = total.clone().to(agreed.device)
            agreed.table.add_entries(mine, there, weight)
            reference.add_entries(total, Entries(*added), weight)
            same(mine.cpu(), total)
    if len(v):
        with pytest.raises(IndexError, match="index outside"):
            agreed("add_entries", [v], Entries(v[:1], torch.tensor([len(v)])), 1.0)


def rotations(agreed: Compared, v, starts) -> None:
    # Sums of the huge inputs overflow in the definition too, and a NaN has no defined bits.
    sizes = [1 << (n - 1).bit_length() if n else 0 for n in starts.diff().tolist()]
    padded = torch.tensor([0, *sizes]).cumsum(0)
    turned = agreed("hadamard", [v.clamp(-1e30, 1e30)], starts, padded, KEY, False)
    agreed("hadamard", [turned], starts, padded, KEY, True)


COMPARISONS = [measures, selections, rounding_around_zero, rounding_upwards, accumulation]
"""Each takes any vector and groups. `rotations` does too, but is slow in an interpreter."""
