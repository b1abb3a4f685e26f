"""Pinned memory, which torch never gives back, is bounded in total."""

from __future__ import annotations

import random
from collections import Counter
from weakref import finalize

import pytest
import torch

from thinwire.base import host


class Allocator:
    """Keeps blocks of powers of two for good, as torch does with pinned memory."""

    def __init__(self) -> None:
        self.held, self.calls, self.free, self._empty = 0, 0, Counter[int](), torch.empty

    def __call__(self, size: int, pin_memory: bool = False, **more) -> torch.Tensor:
        tensor = self._empty(size, **more)
        if pin_memory:
            block = 1 << (size - 1).bit_length()
            self.calls += 1
            if self.free[block]:
                self.free[block] -= 1
            else:
                self.held += block
            finalize(tensor.untyped_storage(), self.free.update, [block])
        return tensor


@pytest.fixture
def allocator(monkeypatch: pytest.MonkeyPatch) -> Allocator:
    monkeypatch.setattr(torch, "empty", made := Allocator())
    monkeypatch.setattr(host, "_pinned", {})
    monkeypatch.setattr(host, "ALL_PINNED", 1 << 16)
    return made


def test_no_order_of_sizes_and_lifetimes_pins_more_than_the_bound(allocator: Allocator) -> None:
    draws, kept = random.Random(0), {}
    for _ in range(2000):
        size = draws.randrange(1, 1 << draws.randrange(1, 16))
        # Only a view is kept, as of a body's codes.
        kept[draws.randrange(30)] = view = host.pinned(size)[1:]
        assert len(view) == size - 1
    assert host.ALL_PINNED // 2 < allocator.held <= host.ALL_PINNED


def test_blocks_of_the_first_rounds_serve_smaller_sizes_later(allocator: Allocator) -> None:
    kept = [host.pinned(1 << 14) for _ in range(6)]
    assert allocator.calls == 4
    kept.clear()
    for _ in range(10):
        host.pinned(3000)
    assert (allocator.calls, allocator.held) == (14, 1 << 16)
