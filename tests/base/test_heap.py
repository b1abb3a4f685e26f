"""What thinwire finds by looking through all objects, it finds after a program's gc.freeze()."""

from __future__ import annotations

import gc

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.base.heap import objects_of


def test_frozen_objects_are_found_and_stay_frozen() -> None:
    class Sought:
        pass

    old = Sought()
    gc.freeze()
    young = Sought()
    assert objects_of(Sought, made_after=young) == [young]
    assert set(objects_of(Sought, made_after=Sought)) == {old, young}
    assert set(objects_of(Sought, made_after=None)) == {old, young}
    assert not any(held is old for held in gc.get_objects())


def test_nothing_is_frozen_for_a_program_that_has_frozen_nothing() -> None:
    gc.unfreeze()
    objects_of(nn.Module, made_after=nn.Module)
    objects_of(nn.Module, made_after=None)
    assert gc.get_freeze_count() == 0


@pytest.mark.slow
def test_a_frozen_accelerator_saves_this_ranks_state(tmp_path) -> None:
    accelerator = pytest.importorskip("accelerate").Accelerator(cpu=True)
    model = nn.Linear(2, 1)
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=1))
    gc.freeze()
    rounds = tw.attach(model, optimizer)
    accelerator.save_state(str(tmp_path))
    rounds.detach()
    assert (tmp_path / "thinwire-0.pt").is_file()
