"""The Numba kernels of the gradient codec reach the blocks of a very long tensor."""

from __future__ import annotations

import numpy as np
import torch

from thinwire.kernels import cpu
from thinwire.kernels.gradient_format import BLOCK, sections_of
from thinwire.kernels.gradient_tiles import MeanScaling, PendingGradient, Segment, Tiling


def last_block_after_a_step(entries: int) -> list[list[float]]:
    # Only the pages of the last block take memory.
    gradient, residual = (
        torch.from_numpy(np.zeros(entries, np.int16)).view(torch.bfloat16) for _ in range(2)
    )
    gradient[-BLOCK:] = torch.linspace(0, 1, BLOCK)
    tiling = Tiling.of([entries], [Segment(0, entries - BLOCK, BLOCK)])
    pending = PendingGradient(tiling, [gradient], [residual])
    body = sections_of(cpu.encode_gradient(pending, 4), 4)
    cpu.apply_gradients(pending, body, [body], 4, MeanScaling(1.0))
    assert residual[-BLOCK:].any()
    return [gradient[-BLOCK:].tolist(), residual[-BLOCK:].tolist()]


def test_a_block_beyond_2_to_the_32_entries_is_read_and_written_in_its_place() -> None:
    assert last_block_after_a_step((1 << 32) + BLOCK) == last_block_after_a_step(BLOCK)
