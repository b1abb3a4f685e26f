"""A state that a model carries between batches is found, and a change of rows is reported."""

import pickle

import pytest
import torch
from torch import nn

from thinwire.base.warning import warn_once
from thinwire.sync.common.carried import CarriedStateWatch


class OwnCell(nn.Linear):
    def forward(self, x, state=None):
        return super().forward(x) + (0 if state is None else state), x


class Stateful(nn.LSTM):
    state = None

    def step(self, x):
        _, state = self(x[None], self.state)
        self.state = tuple(each.detach().clone() for each in state)


def with_own_cell(model, x, state):
    return model(x, state)[0].detach()


def with_new_state(model, x, state):
    _, encoded = model(x[None], (torch.zeros(1, 4, 3),) * 2)
    model(x[None], encoded)


@pytest.mark.parametrize(
    ("kind", "step", "is_carried"),
    [
        (OwnCell, with_own_cell, True),
        (OwnCell, lambda model, x, state: model(x), False),
        (Stateful, lambda model, x, state: model.step(x), True),
        (Stateful, with_new_state, False),
    ],
)
def test_other_rows_get_a_warning_only_with_a_carried_state(kind, step, is_carried, caplog) -> None:
    warn_once.cache_clear()
    model = kind(3, 3)
    watch = CarriedStateWatch()
    state = None
    for x in torch.ones(6, 4, 3):
        if watch.is_watching:
            watch.batch_begins([model])
        watch.rows_are((1, 1))
        state = step(model, x, state)
        watch.passes_end()
        assert b"thinwire" not in pickle.dumps(model)
    assert not caplog.text
    watch.rows_are((1, 1, 1))
    assert ("[carried-state]" in caplog.text) == is_carried
