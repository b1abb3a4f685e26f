"""Frozen weights stay equal on all workers, or an error names the tensor and the way out."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.local_steps.runtime.consistency import compare_replicas
from thinwire.local_steps.worker.writes.frozen import FrozenWatch, is_quantized, quantized_sums


class Packed(nn.Parameter):
    """Codes in a subclass of Parameter, as bitsandbytes keeps them."""


class Adapted(nn.Module):
    def __init__(self, codes: int | None = None) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.base, self.adapter = nn.Linear(40, 40).requires_grad_(False), nn.Linear(40, 40)
        if codes is not None:
            self.codes = Packed(torch.full((9,), codes, dtype=torch.uint8), requires_grad=False)

    def forward(self, x):
        return self.base(x) + self.adapter(x)

    def merge(self) -> None:
        # As peft does it: torch's version counter does not move.
        self.base.weight.data += self.adapter.weight.data


class Pair:
    def __init__(self, models=None, **settings) -> None:
        self.models = models or [Adapted(), Adapted()]
        self.workers = [
            tw.LocalSGD(m, torch.optim.SGD(m.adapter.parameters(), 0.1), group=tw.Seat(r, 2),
                        H=2, **settings)
            for r, m in enumerate(self.models)
        ]  # fmt: skip
        self.cluster = tw.LockStep(self.workers)

    def steps(self, n: int) -> None:
        for _ in range(n):
            for rank, model in enumerate(self.models):
                model.zero_grad()
                model(torch.full((1, 40), rank + 0.5)).tanh().sum().backward()
            self.cluster.step()

    def merge(self) -> None:
        for model in self.models:
            model.merge()

    def compare(self) -> None:
        self.cluster.run([compare_replicas(each.worker) for each in self.workers])


def test_a_merge_amid_local_steps_is_named_in_the_next_round() -> None:
    pair = Pair()
    pair.steps(3)
    pair.merge()
    with pytest.raises(tw.ConfigError, match=r"round 1: the frozen tensor 'base.weight'.*sync\(\)"):
        pair.steps(1)
    assert pair.workers[0].round == 1


@pytest.mark.parametrize("when", ["after a round", "inside agreed_model"])
def test_a_merge_of_agreed_weights_keeps_the_replicas_equal(when: str) -> None:
    pair = Pair()
    pair.steps(2 if when == "after a round" else 3)
    with pair.workers[0].agreed_model(), pair.workers[1].agreed_model():
        pair.merge()
    pair.steps(5)
    pair.compare()
    assert torch.equal(*(model.base.weight for model in pair.models))
    assert not torch.equal(pair.models[0].base.weight, Adapted().base.weight)


def test_a_write_on_one_rank_after_a_round_is_found_when_replicas_are_compared() -> None:
    pair = Pair()
    pair.steps(2)
    pair.models[1].merge()
    pair.steps(2)
    with pytest.raises(tw.DivergedError, match=r"'base.weight' of the frozen weights"):
        pair.compare()


def test_a_program_may_let_each_worker_have_its_own() -> None:
    pair = Pair(watch=tw.Watch(frozen="ignore", compare=1))
    pair.steps(3)
    pair.merge()
    pair.steps(3)
    assert not torch.equal(*(model.base.weight for model in pair.models))


def test_a_bucket_refuses_a_merge_even_after_a_round(tmp_path) -> None:
    model = Adapted()
    inner = torch.optim.SGD(model.adapter.parameters(), 0.1)
    optimizer = tw.LocalSGD(model, inner, group=tw.Bucket(tmp_path, 0, 1), **tw.sparseloco(H=1))
    optimizer.step()
    model.merge()
    with pytest.raises(tw.ConfigError, match=r"come later cannot follow"):
        optimizer.step()


def test_a_cast_and_a_layer_that_begins_to_train_are_no_writes() -> None:
    model = Adapted()
    inner = torch.optim.SGD(model.adapter.parameters(), 0.1)
    watch = FrozenWatch(list(model.base.named_parameters()), inner)
    model.base.bfloat16()
    assert watch.written() is None
    inner.add_param_group({"params": [model.base.bias]})
    model.base.bias.data += 1
    assert watch.written() is None
    model.base.weight.data += 1
    assert watch.written() == "weight"


def test_a_module_beside_the_model_can_be_watched() -> None:
    pair, reference = Pair(), nn.Linear(3, 3)
    pair.workers[0].worker.writes.frozen.add("reference", reference)
    pair.steps(1)
    reference.weight.data += 1
    with pytest.raises(tw.ConfigError, match=r"'reference.weight'"):
        pair.steps(1)


def test_quantized_weights_that_differ_are_named() -> None:
    assert [is_quantized(p) for p in Adapted(1).parameters()] == [True, *[False] * 4]
    assert quantized_sums(Adapted(1)) == quantized_sums(Adapted(1)) != quantized_sums(Adapted(2))
    Pair([Adapted(1), Adapted(1)]).steps(2)
    with pytest.raises(tw.ConfigError, match=r"rank 1 differs .* quantized tensor 'codes'"):
        Pair([Adapted(1), Adapted(2)])
