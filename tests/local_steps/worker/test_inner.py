"""What the probe finds out about an optimizer, and how rounds treat its weights and writes."""

from __future__ import annotations

import copy
import random

import pytest
import torch

import thinwire as tw
from tests.helpers.optimizers import KINDS, HiddenMasters, Normalized, classifier, loss_of
from thinwire.local_steps.worker.inner import InnerWatch
from thinwire.local_steps.worker.probe import probe

MORE = {"Adam": torch.optim.Adam, "RMSprop": torch.optim.RMSprop, "hidden": HiddenMasters}
MORE |= {"Rprop": torch.optim.Rprop, "RAdam": torch.optim.RAdam}
MORE |= {"plain": Normalized, "SGD with eps": lambda p: torch.optim.SGD([{"params": p, "eps": 1}])}


@pytest.mark.parametrize(
    ("kind", "seen"),
    [
        ("SGD", ""), ("SGD with eps", ""), ("AdamW", "adaptive decays"), ("Adam", "adaptive"),
        ("RMSprop", "adaptive"), ("subclass", "adaptive decays"), ("no rate", "adaptive"),
        ("own factor", "adaptive"), ("own rate", "doubt"), ("masters", "adaptive state.master"),
        ("listed masters", "adaptive masters"), ("schedule-free", "doubt trails state.z"),
        ("hidden", "doubt undoes"), ("Rprop", "doubt"), ("RAdam", "adaptive"),
    ],
)  # fmt: skip
def test_the_probe_sees_what_an_optimizer_does(kind, seen) -> None:
    found = probe((KINDS | MORE)[kind](classifier().parameters()))
    flags = {n: getattr(found, n) for n in ("doubt", "adaptive", "decays", "undoes", "trails")}
    assert [name for name, holds in (flags | found.moves).items() if holds] == seen.split()


def test_the_probe_leaves_no_trace() -> None:
    class Drawing(torch.optim.AdamW):
        def step(self):
            self.drawn.append(random.random() + float(torch.rand(())))
            super().step()

    optimizer, hooked = Drawing((model := classifier()).parameters()), []
    optimizer.drawn = []
    torch.optim.lr_scheduler.LinearLR(optimizer)
    loss_of(model, 0).backward()
    optimizer.step()
    optimizer.register_step_post_hook(lambda *_: hooked.append(1))

    def state():
        tensors = [model.state_dict(), optimizer.state_dict()["state"], torch.get_rng_state()]
        return copy.deepcopy([tensors, random.getstate()[1], optimizer.param_groups[0]["lr"]])

    before = state()
    assert probe(optimizer).adaptive
    torch.testing.assert_close(state(), before, rtol=0, atol=0)
    assert (len(optimizer.drawn), hooked) == (1, [])


class Pair:
    def __init__(self, kind: str, shards: int = 1, **settings) -> None:
        self.seats = [tw.Seat(rank, 2, s, shards) for rank in range(2) for s in range(shards)]
        self.models = [classifier() for _ in self.seats]
        self.workers = [
            tw.LocalSGD(model, (KINDS | MORE)[kind](model.parameters()), group=seat, **settings)
            for model, seat in zip(self.models, self.seats, strict=True)
        ]
        self.all = tw.LockStep(self.workers)

    def train(self, steps: int, write=lambda model: None) -> torch.Tensor:
        """Returns the first matrix of the saved model."""
        for _ in range(steps):
            for model, seat in zip(self.models, self.seats, strict=True):
                model.zero_grad()
                loss_of(model, 100 + 2 * self.workers[0].position + seat.rank).backward()
            self.all.step()
            for model in self.models:
                write(model)
        return self.models[0].state_dict()["0.weight"].clone()


METHODS = {
    "default": tw.isoloco(H=4),
    "late": {**tw.isoloco(H=4), "late": 2, "fragments": 2},
    "sites": {**tw.isoloco(H=4), "shards": 2},
    "qsparse": tw.qsparse_local_sgd(H=4),
    "diloco": tw.diloco(H=4),
    "gossip": tw.qprsgd_gossip(H=4),
}


@pytest.mark.slow
@pytest.mark.in_ci("default")
@pytest.mark.parametrize("method", METHODS)
def test_master_weights_change_no_bit(method) -> None:
    kinds = ["plain", "masters", "listed masters", "flat masters"]
    plain, *others = (Pair(kind, **METHODS[method]).train(14) for kind in kinds)
    assert [torch.equal(plain, each) for each in others] == [True] * 3


@pytest.mark.in_ci("default", "late")
@pytest.mark.parametrize("method", METHODS)
def test_steps_that_undo_the_rounds_stop_the_run(method) -> None:
    with pytest.raises(tw.ConfigError, match="the step of HiddenMasters undoes each round"):
        Pair("hidden", **METHODS[method]).train(24)


def test_only_steps_with_a_gradient_count_as_decay() -> None:
    pair = Pair("AdamW", **tw.isoloco(H=8))
    pair.train(2)
    pair.models[0][0].weight.grad, pair.workers[0].param_groups[0]["lr"] = None, 0.1
    pair.all.step()
    assert pair.workers[0].state_dict()["decayed"][:2] == pytest.approx([6e-5, 6e-5 + 1e-3])


def prune(model) -> None:
    model[0].weight.data[:, 1::2] = 0


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("method", ["default", "late", "sites"])
def test_a_large_write_is_in_the_next_round_as_it_was_written(method) -> None:
    pair = Pair("AdamW", **METHODS[method])
    pair.train(130)
    for worker in pair.workers:
        worker.param_groups[0]["lr"] = 0.0
    pair.train(1, lambda model: model[0].weight.data.mul_(0).add_(0.25))
    for steps in (6, 12):
        assert (pair.train(steps) - 0.25).abs().max() < (0.05 if method == "late" else 1e-6)


def test_a_write_to_one_entry_is_neither_lengthened_nor_spread() -> None:
    pair = Pair("AdamW", H=4, outer=tw.Evened())
    before = pair.train(16)
    for worker in pair.workers:
        worker.param_groups[0]["lr"] = 1e-7
    pair.train(1, lambda model: model[0].weight.data[1, 1].add_(0.5))
    before[1, 1] += 0.5
    assert (pair.train(3) - before).abs().max() < 1e-4


@pytest.mark.exhaustive
@pytest.mark.parametrize("method", ["default", "sites"])
def test_a_mask_after_each_step_holds_exactly_and_resumes(method) -> None:
    pair, again = (Pair("AdamW", **METHODS[method]) for _ in range(2))
    pair.train(9)
    assert not pair.train(9, prune)[:, 1::2].any()
    for own, other in zip(again.models + again.workers, pair.models + pair.workers, strict=True):
        own.load_state_dict(other.state_dict())
    assert torch.equal(again.train(11, prune), pair.train(11, prune))


def test_noise_that_is_taken_out_again_is_no_write() -> None:
    pair = Pair("AdamW", **METHODS["default"])
    pair.train(6, lambda model: model[0].weight.data.add_(0.01).sub_(0.01))
    assert "edits" not in pair.workers[0].state_dict()


def test_writes_that_differ_between_workers_leave_one_model() -> None:
    pair = Pair("AdamW", **METHODS["default"])
    end = pair.train(18, lambda model: model[0].weight.data.add_(1e-3 * torch.randn(64, 32)))
    assert torch.equal(end, pair.models[1].state_dict()["0.weight"])


def test_an_optimizer_of_another_library_gets_tensors_of_the_models_device_only() -> None:
    launched = set()

    class Unchecked(torch.optim.Optimizer):
        def step(self, closure=None):
            launched.update(p.device.type for p in self.param_groups[0]["params"])

    probe(Unchecked([torch.zeros(4, 4, device="meta", requires_grad=True)], {"lr": 1e-3}))
    assert launched == {"meta"}


def test_an_optimizer_that_looks_up_the_weights_of_layers_is_measured() -> None:
    class LookingUp(torch.optim.AdamW):
        def step(self, closure=None):
            trained, frozen = (layer.weight for layer in self.layers)
            assert trained is self.param_groups[0]["params"][0]
            assert isinstance(frozen, torch.Tensor)
            super().step()

    layers = [torch.nn.Embedding(100, 100), torch.nn.Embedding(100, 100, _freeze=True)]
    optimizer, before = LookingUp(layers[0].parameters()), layers[0].weight.detach().clone()
    optimizer.layers = layers
    found = probe(optimizer)
    assert (found.doubt, found.adaptive) == ("", True)
    assert torch.equal(layers[0].weight, before)


@pytest.mark.parametrize(
    ("dtype", "fused", "share", "counts"),
    [
        (torch.bfloat16, False, 2**-10, False), (torch.bfloat16, False, 2**-7, True),
        (torch.bfloat16, True, 2**-10, True), (torch.float16, False, 2**-10, True),
        (torch.float16, False, 2**-13, False), (torch.float32, False, 2**-13, True),
    ],
)  # fmt: skip
def test_decay_that_16_bits_round_away_is_not_counted(dtype, fused, share, counts) -> None:
    weight = torch.nn.Parameter(torch.ones(8, 8, dtype=dtype))
    weight.grad = torch.zeros_like(weight)
    watch = InnerWatch(torch.optim.AdamW([weight], 0.5, weight_decay=2 * share, fused=fused), False)
    watch.count_decay()
    assert watch.decayed == {id(weight): share * counts}
