"""Every size from which on a round runs other code, and a value at which a tiny model exceeds it.

Compiled kernels have such sizes, too, which cannot be changed afterwards: tests/kernels has vectors
on both sides of each. The hub's pieces are tested in tests/hub, and 2^31 in test_laws_of_sizes.py.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import pytest

from thinwire.algorithm.compress import slices
from thinwire.transport.ranks.process_group import Cutting

MEMORY = {
    "thinwire.base.flat.PIECE": 50,
    "thinwire.algorithm.compress.slices.LEAST_BYTES": 0,
    "thinwire.algorithm.compress.slices.LONG": 8,
    "thinwire.algorithm.exchange.outcome.LEAST_TILE": 40,
    "thinwire.base.flat.TOGETHER": 30,
    "thinwire.base.host._LARGE": 1,
    "thinwire.kernels.cpu.support.ALONE": 1,
    "thinwire.local_steps.worker.site.BLOCK": 20,
    "thinwire.local_steps.worker.whole.BLOCK": 20,
    "thinwire.local_steps.worker.whole.IN_A_FRAME": 100,
    "thinwire.algorithm.serialization.frame.LARGE_FRAME_BYTES": 1,
    "thinwire.algorithm.serialization.update.LONG": 8,
    "thinwire.algorithm.serialization.update.PLACES_BYTES_PER_ELEMENT": 0.0,
}
"""How a rank cuts its work, and where it keeps things."""
WIRE = {
    "thinwire.base.encryption.PIECE": 100,
    "thinwire.local_steps.store_rounds.large.PIECE": 1000,
    "thinwire.algorithm.exchange.all_gather.RING_ABOVE": 0,
    "thinwire.algorithm.exchange.pieces.AHEAD": 2,
    "thinwire.algorithm.exchange.pieces.LARGE_FRAME_BYTES": 1,
    "thinwire.algorithm.exchange.two_phase.MOST_AHEAD": 1,
    "thinwire.transport.ranks.process_group.LEAST": 300,
    "thinwire.transport.ranks.process_group.MESSAGE": Cutting(first=128, each=128, unread=2),
}
"""How frames travel."""
PIECES = {
    "thinwire.algorithm.baselines.marsit.PIECE": 100,
    "thinwire.algorithm.exchange.sharded.LEAST_PIECE": 100,
}
"""What a frame covers; these change results, and so does `Ring(pipeline=)`."""
FEW_PARTS = {"thinwire.algorithm.exchange.pieces.FREE_PARTS": 11}
"""A model has more pieces than a header can number."""
SMALL = MEMORY | WIRE | PIECES | FEW_PARTS


@contextmanager
def shrunk(names: Iterable[str]) -> Iterator[None]:
    """Gives these thresholds their small values in the body of a `with` statement."""
    with pytest.MonkeyPatch.context() as patch:
        for name in names:
            patch.setattr(name, SMALL[name])
        slices.plan_slices.cache_clear()
        try:
            yield
        finally:
            slices.plan_slices.cache_clear()
