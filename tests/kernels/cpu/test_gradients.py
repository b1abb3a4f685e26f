"""The Numba kernels of the gradient codec reach the blocks of a very long vector."""

from __future__ import annotations

import numpy as np
import torch

from tests.kernels.kernel_cases import same
from thinwire.kernels import gradient_format as form
from thinwire.kernels import reference
from thinwire.kernels.cpu import gradients


def test_a_block_beyond_2_to_the_32_entries_is_written_and_read_in_its_place() -> None:
    entries = (1 << 32) + form.BLOCK
    last, scales_at = form.blocks_of(entries) - 1, form.code_bytes(entries, 4)
    # Only the pages of the last block take memory.
    body = np.zeros(form.body_bytes(entries, 4), np.uint8)
    mine, defined = (torch.linspace(0, 1, 3 * form.BLOCK).view(3, -1) for _ in range(2))
    one, per_level = np.float32(1), np.float32(1 / form.top_level(4))

    gradients._encode_blocks(*mine.numpy(), 4, one, per_level, body, scales_at, last)
    short = reference.encode_gradient(*defined, 4, 1.0)
    assert [*body[scales_at - 64 : scales_at], *body[-4:]] == short.tolist()

    addresses = np.array([body.ctypes.data], np.int64)
    gradients._apply_blocks(
        *mine.numpy(), addresses, len(body), 4, 0, one, scales_at, last, form.BLOCK
    )
    reference.apply_gradients(tuple(defined), [short], 4, 0, 1.0, torch.tensor([False]))
    same(mine, defined)
