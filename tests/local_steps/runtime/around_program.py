"""Run by two ranks: what programs with `LocalSGD` or `attach` do around their loop.

Each returns what it has found, and what this rank was told meanwhile.
"""

from __future__ import annotations

import copy
import gc
import json
import logging
import os
import time
import warnings
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from tests.local_steps.runtime.agreed_program import of_rank_0, sum_of, vector

PROGRAMS = {}


def program(function: Any) -> Any:
    PROGRAMS[function.__name__] = function
    return function


def net(seed: int = 0) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 1))


def wrapped(model: nn.Module, **settings: Any) -> tw.LocalSGD:
    inner = torch.optim.AdamW(model.parameters(), lr=0.01)
    return tw.LocalSGD(model, inner, **{**tw.qsparse_local_sgd(H=4), **settings})


def train(model: nn.Module, optimizer: Any, steps: int, after: Any = bool) -> None:
    for step in range(steps):
        draws = torch.Generator().manual_seed(10 * step + dist.get_rank())
        optimizer.zero_grad()
        x = torch.randn(8, 6, generator=draws).to(next(model.parameters()).dtype)
        (model.train()(x) - 1).square().mean().backward()
        optimizer.step()
        after()


def score(model: nn.Module) -> None:
    with torch.no_grad():
        model.eval()(torch.ones(1, 6))


@program
def scores_its_own_model() -> None:
    optimizer = wrapped(model := net())
    train(model, optimizer, 8, lambda: score(model))


@program
def scores_the_agreed_model() -> None:
    optimizer = wrapped(model := net())

    def after() -> None:
        model.eval()
        with optimizer.agreed_model():
            score(model)

    train(model, optimizer, 8, after)
    score(model)


@program
def saves_and_ends_with_an_average() -> Any:
    optimizer = wrapped(model := net())
    train(model, optimizer, 6)
    for p in model.parameters():
        p.data.fill_(0.5)
    score(model)
    saved = all(t.eq(0.5).all() for t in model.state_dict().values())
    optimizer.finish()
    return saved and bool(vector(model).eq(0.5).all())


@program
def clamps_one_tensor() -> Any:
    optimizer = wrapped(model := net())
    train(model, optimizer, 6)
    model[2].bias.data.fill_(3)
    state = model.state_dict()
    optimizer.finish()
    model.state_dict()
    return float(state["2.bias"]), sum_of(state["0.weight"])


@program
def decays_its_weights_after_each_step() -> Any:
    optimizer = wrapped(model := net())
    train(model, optimizer, 6, lambda: [p.data.mul_(0.99) for p in model.parameters()])
    saved = sum_of(model.state_dict()["0.weight"])
    optimizer.finish()
    model.state_dict()
    return optimizer.round, saved


@program
def perturbs_in_place_and_loads_a_backup() -> None:
    optimizer = wrapped(model := net())
    train(model, optimizer, 6)
    backup = copy.deepcopy(model.state_dict())
    for p in model.parameters():
        p.data.add_(1)
    model.load_state_dict(backup)
    train(model, optimizer, 2)


@program
def ends_with_the_best_checkpoint() -> Any:
    found = []
    for steps_since, with_optimizer in ((0, False), (1, True), (7, True)):
        optimizer = wrapped(model := net())
        train(model, optimizer, 6)
        best, state = copy.deepcopy(model.state_dict()), optimizer.state_dict()
        train(model, optimizer, steps_since)
        model.load_state_dict(best)
        if with_optimizer:
            optimizer.load_state_dict(state)
        optimizer.finish()
        found.append(all(map(torch.equal, model.state_dict().values(), best.values())))
    return found


@program
def saves_last_before_the_closing_round() -> None:
    optimizer = wrapped(model := net())
    train(model, optimizer, 7)
    model.state_dict()
    optimizer.finish()


@program
def writes_through_the_state() -> None:
    optimizer = wrapped(model := net())

    def prune() -> None:
        model.state_dict()["0.weight"][:, :2].zero_()

    train(model, optimizer, 8, prune)


@program
def reads_the_state_beside_late_rounds() -> None:
    optimizer, steps = wrapped(model := net(), late=2), iter(range(8))

    def after() -> None:
        if next(steps) == 2 and dist.get_rank() == 1:
            time.sleep(2)
        model.state_dict()

    train(model, optimizer, 8, after)
    optimizer.finish()
    model.state_dict()


@program
def starts_from_a_seed_of_its_own() -> None:
    wrapped(net(dist.get_rank()))


@program
def has_a_teacher_in_the_optimizer() -> Any:
    model = nn.ModuleList([net(), net().requires_grad_(False)])
    optimizer = wrapped(model)
    try:
        train(
            model[0], optimizer, 4, lambda: model[1][0].weight.lerp_(model[0][0].weight.data, 0.1)
        )
    except tw.ConfigError as error:
        optimizer.state_dict()
        return str(error)[6:]


@program
def averages_gradients_itself() -> Any:
    optimizer = wrapped(model := net())
    for p in model.parameters():
        p.register_post_accumulate_grad_hook(lambda p: dist.all_reduce(p.grad))
    train(model, optimizer, 8)
    return optimizer.stats.program, optimizer.stats.fewer_than_ddp < 1.1


@program
def has_sync_batchnorm() -> None:
    wrapped(nn.Sequential(nn.Linear(6, 6), nn.SyncBatchNorm(6)))


@program
def trains_in_bfloat16() -> Any:
    optimizer = wrapped(model := net().bfloat16())
    train(model, optimizer, 8)
    return optimizer.stats.ddp_link / len(vector(model))


@program
def keeps_ddp_beside_localsgd() -> Any:
    model = DistributedDataParallel(net())
    train(model, optimizer := wrapped(model), 8)
    return optimizer.stats.fewer_than_ddp, "not known" in repr(optimizer.stats)


@program
def attaches_to_any_wrapper() -> Any:
    found = []
    for before, static_graph in ((False, False), (True, False), (False, True), (True, True)):
        raw = net()
        optimizer = torch.optim.SGD(raw.parameters(), lr=0.1)
        rounds = before and tw.attach(raw, optimizer, H=4)
        model = DistributedDataParallel(raw, static_graph=static_graph)
        rounds = rounds or tw.attach(model, optimizer, H=4)
        train(model, optimizer, 4, lambda m=model: setattr(m, "require_backward_grad_sync", True))
        gradients = [None, None]
        dist.all_gather_object(gradients, sum_of(raw[0].weight.grad))
        found.append(len(set(gradients)) == 2 and rounds.stats.program >= 4 * len(vector(raw)))
    return found


@program
def joins_with_uneven_inputs() -> Any:
    model = DistributedDataParallel(net())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    rounds = tw.attach(model, optimizer, **tw.qsparse_local_sgd(H=4))
    with model.join(), warnings.catch_warnings():
        train(model, optimizer, 9 * dist.get_rank())
    return rounds.round, sum_of(vector(model))


@program
def attaches_beside_a_table_of_its_own() -> None:
    model = nn.ModuleDict({"table": nn.Embedding(3, 6), "top": DistributedDataParallel(net())})
    nn.init.ones_(model["table"].weight)
    tw.attach(model, torch.optim.SGD(model.parameters(), lr=0.1), H=4)


@program
def resumes_attached_from_one_plain_file() -> Any:
    def made() -> Any:
        model = net()
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        return model, optimizer, tw.attach(model, optimizer, **tw.qsparse_local_sgd(H=4))

    model, optimizer, rounds = made()
    train(model, optimizer, 10)
    weights, state = of_rank_0([model.state_dict(), optimizer.state_dict()])
    rounds.state_dict()
    model, optimizer, rounds = made()
    model.load_state_dict(weights)
    optimizer.load_state_dict(state)
    train(model, optimizer, 6)
    return rounds.round, sum_of(vector(model))


@program
def loads_on_one_rank_amid_the_run() -> Any:
    """The ranks then send frames of other kinds and lengths, for which Gloo would abort them."""
    model = nn.Sequential(nn.Linear(6, 2000), nn.Linear(2000, 1))
    optimizer = wrapped(model, watch=tw.Watch(deadline=tw.Deadline(hard=5)))
    train(model, optimizer, 4)
    state = optimizer.state_dict()
    train(model, optimizer, 4)
    if dist.get_rank() == 0:
        optimizer.load_state_dict(state)
    try:
        train(model, optimizer, 4)
    except tw.ThinwireError as error:
        optimizer.state_dict()
        return "load the same one on all ranks" in str(error)


def main() -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    lines: list[str] = []
    heard = logging.Handler(logging.WARNING)
    heard.emit = lambda record: lines.append(record.getMessage())
    logging.getLogger("thinwire").addHandler(heard)
    gc.collect()
    gc.freeze()
    found = {}
    for name, each in PROGRAMS.items():
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            result = each()
            gc.collect()
        found[name] = result, [str(w.message) for w in caught] + lines
        lines.clear()
        dist.barrier()
    print(json.dumps(found), flush=True)
    dist.barrier()
    os._exit(0)


if __name__ == "__main__":
    main()
