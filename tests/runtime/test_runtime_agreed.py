"""What a program reads, saves and judges between two rounds is the model that all agree on."""

from __future__ import annotations

import copy
from contextlib import nullcontext

import pytest
import torch
from torch import nn

import thinwire as tw
from tests.runtime.agreed_program import PROGRAMS
from tests.runtime.runtime_cases import Run, momentum, net, same_bits, vector
from tests.runtime.two_ranks_of import two_ranks_of
from thinwire.runtime.finish import judge

SETTINGS = {
    "plain": {},
    "half": {"model": lambda: net(dtype=torch.bfloat16)},
    "late": {"late": 1},
    "fragments": {"late": 1, "fragments": 2, "residual": "bfloat16"},
    "anchor on the host": {"outer_on": "cpu"},
}


@pytest.fixture(scope="module")
def ranks() -> list[dict]:
    return two_ranks_of("agreed_program.py")


@pytest.mark.network
@pytest.mark.xdist_group("agreed")
@pytest.mark.parametrize("program", PROGRAMS)
def test_two_ranks(ranks: list[dict], program: str) -> None:
    assert ranks[0][program]
    assert ranks[0][program] == ranks[1][program]


@pytest.mark.parametrize("name", SETTINGS)
def test_judging_shows_one_model_and_changes_nothing(name: str) -> None:
    method = {"H": 4, "inner": momentum, **SETTINGS[name]}
    once, again = Run(2, **method).steps(11), Run(2, **method)
    for _ in range(11):
        again.step()
        seen = []
        for model, optimizer in zip(again.nets, again.shells, strict=True):
            with optimizer.agreed_model(), optimizer.agreed_model():
                seen.append(vector(model))
        same_bits(*seen)
    for one, other in zip(once.nets, again.nets, strict=True):
        same_bits(vector(other), vector(one))


def test_what_is_loaded_inside_stays() -> None:
    run = Run(2, H=4).steps(2)
    with run.shells[0].agreed_model():
        run.nets[0].load_state_dict(net(seed=5).state_dict())
    same_bits(vector(run.nets[0]), vector(net(seed=5)))


def test_training_inside_is_refused() -> None:
    model = net()
    optimizer = tw.LocalSGD(model, momentum(model.parameters()))
    with optimizer.agreed_model():
        for call in (optimizer.step, optimizer.sync, optimizer.finish):
            with pytest.raises(tw.ConfigError, match="leave the `with` block first"):
                call()
    optimizer.sync()


def test_an_optimizer_with_two_modes_goes_on_in_the_same_bits() -> None:
    class TwoModes(torch.optim.SGD):
        """Shows its weights times 1.1 in an evaluation."""

        def scale(self, factor: float) -> None:
            with torch.no_grad():
                for p in self.param_groups[0]["params"]:
                    p.mul_(factor)

        def eval(self) -> None:
            self.scale(1.1)

        def train(self) -> None:
            self.scale(1 / 1.1)

    method = {"H": 2, "inner": lambda params: TwoModes(params, lr=0.1)}
    once, again = Run(2, **method).steps(7), Run(2, **method)
    for _ in range(7):
        again.step()
        for model, optimizer in zip(again.nets, again.shells, strict=True):
            before = vector(model)
            optimizer.eval()
            assert not torch.equal(before, vector(model))
            with optimizer.agreed_model():
                pass
            optimizer.train()
            same_bits(vector(model), before)
    same_bits(vector(again.nets[1]), vector(once.nets[1]))
    run = Run(2, **method)
    run.shells[0].eval()
    run.nets[0].load_state_dict(net(seed=5).state_dict())
    run.shells[0].train()
    torch.testing.assert_close(vector(run.nets[0]), vector(net(seed=5)) / 1.1)
    assert not hasattr(Run(2).shells[0], "eval")


@pytest.mark.parametrize(
    ("wrote", "way"),
    [((0, 0), "round"), ((1, 1), "mean"), ((1, 0), "first"), ((0, 1), "differ")],
)
def test_all_ranks_end_training_in_one_way(wrote: tuple[int, int], way: str) -> None:
    heard = [{"written": bool(each), "sum": rank} for rank, each in enumerate(wrote)]
    assert judge(heard) == {"way": way}


def test_a_model_that_holds_no_values_yet_is_refused_with_the_way_out() -> None:
    with torch.device("meta"):
        model = torch.nn.Linear(4, 1)
    with pytest.raises(tw.ConfigError, match=r"call model.to_empty\(device="):
        tw.LocalSGD(model, torch.optim.SGD(model.parameters(), lr=0.1))


@pytest.mark.parametrize("model_first", [True, False])
@pytest.mark.parametrize("saves_agreed", [True, False])
@pytest.mark.parametrize("as_module", [True, False])
def test_a_single_worker_resumes_with_its_local_steps(as_module, saves_agreed, model_first) -> None:
    def single() -> tuple[nn.Module, tw.LocalSGD]:
        model = nn.Linear(3, 1, bias=False)
        nn.init.zeros_(model.weight)
        model.weight.grad = torch.ones(1, 3)
        given = model if as_module else model.parameters()
        return model, tw.LocalSGD(given, torch.optim.SGD(model.parameters(), lr=1), H=2)

    model, optimizer = single()
    for _ in range(3):
        optimizer.step()
    with optimizer.agreed_model() if saves_agreed else nullcontext():
        weights = copy.deepcopy(model.state_dict())
    state, (model, optimizer) = optimizer.state_dict(), single()
    loads = [lambda: model.load_state_dict(weights), lambda: optimizer.load_state_dict(state)]
    for load in loads if model_first else reversed(loads):
        load()
    optimizer.step()
    assert (optimizer.round, model.weight.tolist()) == (2, [[-4, -4, -4]])
