"""Rounds by their definition, with whole vectors, to compare the real ones with."""

from __future__ import annotations

import pytest

from thinwire.algorithm.outer import Adopt, Average, Evened, Isotropic, Nesterov


def use_whole_vectors(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes all later rounds take the outer step's `step`, on a direction of the model's size."""
    for outer in (Adopt, Average, Evened, Isotropic, Nesterov):
        monkeypatch.setattr(outer, "by_pieces", False)
