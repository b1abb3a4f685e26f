"""The check of a call accepts models whose rows are independent, and leaves no trace."""

import copy
import random

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from thinwire.script.join_mode.split.at_model.check import Kind, NotAdditive, check_call
from thinwire.script.join_mode.split.at_model.rows import Arguments

ROWS = 12


class Model(nn.Module):
    """Returns a function of itself, its hidden values and the labels."""

    def __init__(self, head):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Dropout(0.3))
        self.counts = nn.Parameter(torch.zeros(4), requires_grad=False)
        self.register_buffer("calls", torch.zeros(()))
        self.head = head

    def forward(self, x, y):
        self.calls += 1
        return self.head(self, self.body(x), y)


def counting(model, h, y):
    model.counts.add_(h.detach().sum(0))
    return h


def storing(model, h, y):
    model.features = h
    return h


def normalizing_its_gradient(model, h, y):
    h.register_hook(lambda gradient: gradient / gradient.norm())
    return h


def kinds_of(model):
    torch.manual_seed(0)
    arguments = Arguments((torch.randn(ROWS, 6),), {"y": torch.arange(ROWS) % 4})
    return check_call(model, model, arguments).kinds


@pytest.mark.parametrize(
    ("head", "kinds"),
    [
        (lambda m, h, y: h, [Kind.ROWS]),
        (lambda m, h, y: h.flatten(), [Kind.ROWS]),
        (lambda m, h, y: F.dropout(h, 0.5) + random.random() * 0, [Kind.ROWS]),
        (lambda m, h, y: (h, 0.25 * F.cross_entropy(h, y)), [Kind.ROWS, Kind.MEAN]),
        (lambda m, h, y: F.cross_entropy(h, y) + 0.0 * h.sum(), [Kind.MEAN]),
        (lambda m, h, y: F.cross_entropy(h, y, ignore_index=1), [Kind.MEAN]),
        (lambda m, h, y: {"loss": h.square().sum(), "none": None}, [Kind.SUM, Kind.SAME]),
        (lambda m, h, y: (h, m.body[0].bias.exp()), [Kind.ROWS, Kind.SAME]),
    ],
)
def test_independent_rows_pass_without_a_trace(head, kinds):
    model = Model(head)
    before = copy.deepcopy(model.state_dict())
    python_state = random.getstate()
    assert kinds_of(model) == kinds
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    assert all(p.grad is None for p in model.parameters())
    assert all(module.training for module in model.modules())
    assert random.getstate() == python_state
    drawn = torch.rand(1)
    torch.manual_seed(0)
    torch.randn(ROWS, 6)
    assert drawn == torch.rand(1)


@pytest.mark.parametrize(
    ("head", "reason"),
    [
        (lambda m, h, y: h - h.mean(0), "depend on the other samples"),
        (lambda m, h, y: F.dropout(h + 0.1 * h.roll(1, 0), 0.5), "depend on the other samples"),
        (lambda m, h, y: F.cross_entropy(h @ h.T, torch.arange(len(h))), "no mean or sum"),
        (lambda m, h, y: (h, h.mean(0)), "a statistic of its rows"),
        (lambda m, h, y: h.T, "first dimension"),
        (lambda m, h, y: h.view(ROWS, -1)[:, 3], "fails on a part"),
        (lambda m, h, y: h * (torch.arange(len(h)) < 10)[:, None], "depend on the other samples"),
        (normalizing_its_gradient, "gradients of its parts"),
        (
            lambda m, h, y: h.square().mean() + 0.0 * (h.sum(0) ** 2).mean(),
            "gradients of its parts",
        ),
        (counting, "keeps `counts`"),
        (storing, "keeps `features`"),
    ],
)
def test_a_call_that_couples_its_rows_is_refused(head, reason):
    model = Model(head)
    with pytest.raises(NotAdditive, match=reason):
        kinds_of(model)
    assert not model.counts.any()
    assert not hasattr(model, "features")
