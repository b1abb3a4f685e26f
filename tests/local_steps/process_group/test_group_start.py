"""Before the first round: what no round moves is rank 0's on every rank, and stays so."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import thinwire as tw
from tests.local_steps.runtime.runtime_cases import Run, replicas_agree, same_bits, sgd
from thinwire.algorithm.exchange.consensus import judge
from thinwire.algorithm.serialization.frame import HEADER


def tuned(seed: int) -> nn.Module:
    """A frozen backbone with statistics, a mask and flags, and a head that is trained."""
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        model = nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Linear(4, 3))
        model[0].requires_grad_(False).bfloat16().float()
        model[1].running_mean.normal_()
        model[1].register_buffer("mask", torch.full((2, 2), -torch.inf).triu(seed % 2))
        model[1].register_buffer("on", torch.rand(3) > 0.5)
        model[1].num_batches_tracked.fill_(seed)
        return model


def all_of(model: nn.Module) -> list[torch.Tensor]:
    return [*model.parameters(), *model.buffers()]


@pytest.mark.parametrize("buffers", ["local", "average", "broadcast"])
def test_all_ranks_start_from_all_that_rank_0_holds(buffers: str) -> None:
    seeds, first = iter((3, 4, 5)), all_of(tuned(3))
    run = Run(3, sgd, lambda: tuned(next(seeds)), buffers=buffers)
    for m in run.nets:
        same_bits([t.detach() for t in all_of(m)], [t.detach() for t in first])
    run.steps(2)
    replicas_agree(run.nets)


def test_only_what_differs_is_sent() -> None:
    def sent(change: int | None) -> int:
        numbers = iter(range(2))

        def model() -> nn.Module:
            made = tuned(0)
            if change is not None and next(numbers) == 1:
                made[1].running_mean[change] += 1
            return made

        return Run(2, sgd, model).shells[0].stats.sent["BUFFERS"]

    assert sent(None) == 0
    assert sent(2) == HEADER + 4 * 4


def test_a_model_with_other_buffers_is_refused_by_tensor() -> None:
    models = iter((tuned(0), nn.Sequential(nn.Linear(6, 4), nn.Identity(), nn.Linear(4, 3))))
    with pytest.raises(tw.ConfigError, match=r"rank 1 differs from rank 0 in tensor"):
        Run(2, sgd, lambda: next(models))


def test_a_frozen_weight_that_differs_has_its_number() -> None:
    one = {
        "still": [["a", "(2,)", "float32", "frozen", "00"], ["b", "(1,)", "int64", "buffer", "1"]]
    }
    two = {
        "still": [["a", "(2,)", "float32", "frozen", "00"], ["b", "(1,)", "int64", "buffer", "2"]]
    }
    assert judge([one, one])["equal"]
    assert "apart" not in judge([one, one])
    assert judge([one, two])["apart"] == [1]


def test_what_is_unfrozen_later_trains_with_the_rest() -> None:
    run = Run(2, sgd, lambda: tuned(0)).steps(1)
    before = run.nets[0][0].weight.detach().clone()
    for m in run.nets:
        m[0].requires_grad_(True)
    run.steps(2)
    replicas_agree(run.nets)
    assert not torch.equal(run.nets[0][0].weight, before)


def test_a_model_that_begins_with_a_nan_is_refused() -> None:
    seeds = iter((0, 1))

    def broken() -> nn.Module:
        model = nn.Linear(2, 2)
        if next(seeds) == 1:
            nn.init.constant_(model.weight, float("nan"))
        return model

    with pytest.raises(tw.ConfigError, match="'weight' of the model holds a NaN"):
        Run(2, sgd, broken)
