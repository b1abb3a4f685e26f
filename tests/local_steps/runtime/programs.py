"""Run by two ranks: programs that go on and save nothing, and the words that they hear."""

from __future__ import annotations

import gc
import json
import os
import pickle
import warnings

import torch
import torch.distributed as dist

import thinwire as tw


def made(model: torch.nn.Module) -> tuple[torch.optim.Optimizer, tw.LocalSGD]:
    inner = torch.optim.SGD(model.parameters(), lr=1.0)
    return inner, tw.LocalSGD(model, inner, **tw.local_sgd(H=2))


def heard(program) -> list[str]:
    """Returns what a program was warned of."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        program()
    return [str(w.message) for w in caught]


def line() -> torch.nn.Linear:
    model = torch.nn.Linear(4, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model


def step(model: torch.nn.Module, optimizer: torch.optim.Optimizer, times: int = 1) -> None:
    for _ in range(times):
        for p in model.parameters():
            p.grad = torch.full_like(p, float(dist.get_rank()))
        optimizer.step()


def main() -> None:
    torch.set_num_threads(1)
    found = {}
    late = line()
    _, optimizer = made(late)
    dist.init_process_group("gloo")
    found["late group"] = heard(lambda: step(late, optimizer, 2))
    found["late weight"] = late.weight.mean().item()

    def wrapped() -> None:
        model = torch.nn.parallel.DistributedDataParallel(line())
        step(model, made(model)[1], 2)

    def wrapped_later() -> None:
        bare = line()
        _, optimizer = made(bare)
        model = torch.nn.parallel.DistributedDataParallel(bare)
        step(model, optimizer, 2)

    def wrapped_and_frozen() -> None:
        model = torch.nn.parallel.DistributedDataParallel(line())
        gc.freeze()
        step(model, made(model)[1], 2)
        gc.unfreeze()

    def steps_inner() -> None:
        model = line()
        inner, _optimizer = made(model)
        step(model, inner, 3)

    def saves_amid() -> None:
        model = line()
        _, optimizer = made(model)
        step(model, optimizer)
        pickle.dumps(model)  # as torch.save(model) does
        step(model, optimizer)

    def saves_agreed_amid() -> None:
        model = line()
        _, optimizer = made(model)
        step(model, optimizer)
        found["read amid a round"] = model.state_dict()["weight"].mean().item()
        step(model, optimizer)

    def saves_all_amid() -> None:
        model = line()
        _, optimizer = made(model)
        step(model, optimizer)
        (model.state_dict(), optimizer.state_dict())
        step(model, optimizer)

    wraps = wrapped, wrapped_later, wrapped_and_frozen
    for program in (*wraps, steps_inner, saves_amid, saves_agreed_amid, saves_all_amid):
        found[program.__name__] = heard(program)
    model = line()
    _, optimizer = made(model)
    step(model, optimizer)
    print(json.dumps({"rank": dist.get_rank(), **found}), flush=True)
    dist.barrier()
    os.environ.clear()


if __name__ == "__main__":
    main()
