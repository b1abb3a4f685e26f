"""A step looks at the weights only after it, unless the script may have written to them."""

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.base.private_apis.data_access import uses_of_data, watch_data
from thinwire.local_steps.worker.writes import Writes


@pytest.fixture(autouse=True)
def watched():
    watch_data()
    yield
    del nn.Parameter.data


def assigned(p):
    p.data = p.detach() + 1


WRITES = {
    "in place": lambda p: p.detach().mul_(2),
    "through .data": lambda p: p.data[0].zero_(),
    "assigned": assigned,
}


@pytest.mark.parametrize("name", WRITES)
def test_a_write_leaves_a_sign(name) -> None:
    named = list(nn.Linear(3, 2).named_parameters())
    writes = Writes()
    writes.note(named)
    assert writes.are_untouched(named)
    WRITES[name](named[0][1])
    assert not writes.are_untouched(named)


def test_nothing_is_certain_while_an_alias_exists() -> None:
    p = nn.Parameter(torch.ones(4))
    view = p.data.view(2, 2)
    assert uses_of_data() is None
    del view
    assert uses_of_data() is not None
    buffer = torch.zeros(8)
    p.data = buffer[:4]
    assert uses_of_data() is None


def test_compiled_code_reads_and_writes_data() -> None:
    p = nn.Parameter(torch.ones(4))

    def scaled(x):
        p.data.mul_(2)
        return x * p.data

    assert torch.compile(scaled, backend="eager", fullgraph=True)(1.5).tolist() == [3] * 4


def test_a_step_between_rounds_looks_once(monkeypatch) -> None:
    model = nn.Linear(3, 2)
    optimizer = tw.LocalSGD(model, torch.optim.SGD(model.parameters(), 0.1), **tw.isoloco(H=8))
    looks = []
    samples = Writes._samples
    monkeypatch.setattr(Writes, "_samples", lambda *given: looks.append(1) or samples(*given))
    counts = []
    for step in range(7):
        looks.clear()
        model(torch.ones(3)).sum().backward()
        if step == 4:
            model.weight.data.clamp_(-1, 1)
        optimizer.step()
        counts.append(len(looks))
    assert counts[1:] == [1, 1, 1, 2, 1, 1]
