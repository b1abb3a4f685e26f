"""The whole method: how far it moves a model, and how its parts are switched off."""

from __future__ import annotations

import numpy as np
import pytest
import torch

import thinwire as tw
from tests.algorithm.default_method.quadratics import Cluster
from thinwire.algorithm.default_method.rule import PARTS, Method, State
from thinwire.local_steps.resolve import resolve

UNDAMPED = State(np.ones(2))


def coefficients(state=UNDAMPED, N=4, round=100, **more):
    """Returns those of a hidden matrix and of a vector."""
    return Method(N, (True, False), tw.Evened().gains, True, **more).coefficients(state, round)


@pytest.mark.parametrize(
    ("without", "expected"),
    [
        ((), [(2, 1, 0.5), (2, 0, 0.5)]),
        (("step_size",), [(1, 1, 0.5), (1, 0, 0.5)]),
        (("orthogonalization",), [(2, 0, 0.5), (2, 0, 0.5)]),
        (("lookahead",), [(2, 1, 0), (2, 0, 0)]),
    ],
)
def test_a_switch_changes_only_its_own_number(without, expected) -> None:
    assert coefficients(without=without) == expected


def test_without_all_parts_it_is_the_plain_mean() -> None:
    outers = tw.Average(), tw.Evened(without=PARTS), tw.Evened()
    plain, bare, whole = (Cluster("adam", H=2, outer=each).train(12).held() for each in outers)
    assert (bare - plain).norm() < 0.01 * plain.norm() < 0.1 * (whole - plain).norm()


@pytest.mark.exhaustive
@pytest.mark.parametrize("inner", [torch.optim.SGD, torch.optim.Adam])
def test_workers_with_a_part_of_the_batch_move_as_far_as_one_machine(inner) -> None:
    torch.manual_seed(0)
    slope = torch.randn(32, 32)
    alone, *models = (torch.nn.ParameterList([torch.ones(32, 32)]) for _ in range(5))
    optimizer = inner(alone.parameters(), 1e-4)
    together = tw.LockStep([
        tw.LocalSGD(m, inner(m.parameters(), 1e-4), group=tw.Seat(r, 4), H=4, outer=tw.Evened())
        for r, m in enumerate(models)
    ])  # fmt: skip
    for gradients in slope + 8 * torch.randn(120, 4, 32, 32):
        alone[0].grad = gradients.mean(0)
        for model, own in zip(models, gradients, strict=True):
            model[0].grad = own
        optimizer.step()
        together.step()
    one, four = (((1 - model[0]) * slope).sum().item() for model in (alone, models[0]))
    assert four == pytest.approx(one, rel=0.15)


def test_the_command_line_switches_parts_off_and_keeps_the_other_defaults() -> None:
    usual = resolve({}, "wrapper", {})
    found = resolve({}, "wrapper", {"arguments": {"without": "lookahead,damping"}})
    assert found["outer"] == tw.Evened(without=("damping", "lookahead"))
    assert all(found[name] == usual[name] for name in ("H", "compressor", "exchange"))


def test_a_wrong_switch_is_refused() -> None:
    with pytest.raises(tw.ConfigError, match=r"without='brake'.* Choose from .*damping"):
        tw.isoloco(without="brake")
    with pytest.raises(tw.ConfigError, match="give one of the two"):
        tw.isoloco(lr=2.5, without="damping")
