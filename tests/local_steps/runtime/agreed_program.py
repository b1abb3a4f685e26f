"""Run by two ranks: programs that read, save, load and judge a model between two rounds.

Each returns what must be alike on both ranks, or true.
"""

from __future__ import annotations

import copy
import io
import json
import os
import sys
import tempfile
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import Tensor, nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

import thinwire as tw

Made = tuple[nn.Module, torch.optim.Optimizer, tw.LocalSGD]


class Net(nn.Module):
    """Two layers that share their weight, and statistics of what went through."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.norm = nn.Linear(6, 6), nn.BatchNorm1d(6)
        self.last = nn.Linear(6, 6)
        self.last.weight = self.first.weight

    def forward(self, x: Tensor) -> Tensor:
        return self.last(self.norm(self.first(x)))


def start(preset: dict[str, Any] | None = None, **settings: Any) -> Made:
    torch.manual_seed(0)
    model = Net()
    inner = torch.optim.AdamW(model.parameters(), lr=0.01)
    method = preset or tw.qsparse_local_sgd(H=4, compressor=tw.TopK(density=0.2))
    return model, inner, tw.attach(model, inner, **method, **settings)


def train(made: Made, first: int, last: int, judge: Callable[[], None] = bool) -> None:
    model, inner, _ = made
    for step in range(first, last):
        draws = torch.Generator().manual_seed(10 * step + dist.get_rank())
        inner.zero_grad()
        (model.train()(torch.randn(8, 6, generator=draws)) - 1).square().mean().backward()
        inner.step()
        judge()


def vector(model: nn.Module) -> Tensor:
    return nn.utils.parameters_to_vector(model.parameters()).detach().clone()


def sum_of(tensor: Tensor) -> str:
    return tensor.double().sum().item().hex()


def judging_changes_nothing() -> Any:
    once, again = start(), start()
    seen = []

    def judge() -> None:
        with again[2].agreed_model():
            seen.append(sum_of(vector(again[0])))

    train(once, 0, 11)
    train(again, 0, 11, judge)
    assert torch.equal(vector(once[0]), vector(again[0]))
    return seen, len(set(seen))


def a_state_is_the_agreed_one() -> Any:
    made = model, _, rounds = start()
    train(made, 0, 6)
    state, own = model.state_dict(), vector(model)
    assert state["first.weight"] is state["last.weight"]
    assert not torch.equal(state["first.weight"], model.first.weight)
    assert model.state_dict(keep_vars=True)["first.weight"] is model.first.weight
    kept = copy.deepcopy(state)
    with rounds.agreed_model():
        inside = model.state_dict()
    train(made, 6, 7)
    # No local step reaches what was read, and the next round does.
    assert torch.equal(kept["first.weight"], inside["first.weight"])
    assert torch.equal(kept["first.weight"], state["first.weight"])
    train(made, 7, 9)
    assert not torch.equal(kept["first.weight"], state["first.weight"])
    assert torch.equal(model.state_dict()["first.weight"], inside["first.weight"])
    assert torch.equal(model.state_dict()["first.weight"], state["first.weight"])
    assert not torch.equal(own, vector(model))
    return [sum_of(tensor) for name, tensor in kept.items() if "norm.run" not in name]


def through_a_file(value: Any) -> Any:
    file = io.BytesIO()
    torch.save(value, file)
    file.seek(0)
    return torch.load(file, weights_only=True)


def of_rank_0(value: Any) -> Any:
    """As a trainer does it: the first rank's file is read by all."""
    held = [value]
    dist.broadcast_object_list(held)
    return through_a_file(held[0])


def resumed(own_first: bool) -> Any:
    made = model, inner, rounds = start(buffers="average")
    train(made, 0, 6)
    shared = of_rank_0([model.state_dict(), inner.state_dict()])
    own = through_a_file(rounds.state_dict())
    sent = rounds.stats.as_dict()
    train(made, 6, 13)
    later = model, inner, rounds = start(buffers="average")
    if own_first:
        rounds.load_state_dict(own)
        with rounds.agreed_model():
            pass  # An evaluation before the rest is loaded is no step.
    model.load_state_dict(shared[0])
    inner.load_state_dict(shared[1])
    if not own_first:
        rounds.load_state_dict(own)
    assert rounds.stats.as_dict() == sent
    train(later, 6, 13)
    assert torch.equal(vector(made[0]), vector(later[0]))
    assert torch.equal(made[0].norm.running_mean, later[0].norm.running_mean)
    return True


def goes_on_from_its_own_state() -> Any:
    return resumed(own_first=False)


def goes_on_from_its_own_state_loaded_first() -> Any:
    return resumed(own_first=True)


def other_weights_loaded_after_a_state_stay() -> Any:
    made = model, _, rounds = start()
    train(made, 0, 6)
    own = rounds.state_dict()
    model, _, rounds = start()
    rounds.load_state_dict(own)
    others = {name: torch.ones_like(tensor) for name, tensor in model.state_dict().items()}
    model.load_state_dict(others)
    assert vector(model).eq(1).all()
    return True


def averages_are_swapped_in_and_out() -> Any:
    """As programs do it that evaluate an average of their own: by the model's state."""
    once, again = start(), start()
    average = {name: torch.zeros_like(t) for name, t in again[0].state_dict().items()}

    def judge() -> None:
        model = again[0]
        before = copy.deepcopy(model.state_dict())
        model.load_state_dict(average)
        assert model.first.weight.eq(0).all()
        model.load_state_dict(before)

    train(once, 0, 11)
    train(again, 0, 11, judge)
    assert torch.equal(vector(once[0]), vector(again[0]))
    return True


def after_the_rounds_have_ended_a_state_is_the_model() -> Any:
    made = model, _, rounds = start()
    train(made, 0, 6)
    rounds.detach()
    others = {name: torch.ones_like(t) for name, t in model.state_dict().items()}
    model.load_state_dict(others)
    return bool(model.state_dict()["first.weight"].eq(1).all())


def a_distributed_checkpoint_holds_one_model() -> Any:
    folder = of_rank_0(tempfile.mkdtemp() if dist.get_rank() == 0 else None)
    made = model, inner, rounds = start()
    train(made, 0, 6)
    weights, moments = get_state_dict(model, inner)
    dcp.save({"m": weights, "o": moments, "r": tw.PerRank(rounds)}, checkpoint_id=folder)
    agreed = copy.deepcopy(weights["first.weight"])
    train(made, 6, 13)
    later = model, inner, rounds = start()
    weights, moments = get_state_dict(model, inner)
    state = {"m": weights, "o": moments, "r": tw.PerRank(rounds)}
    dcp.load(state, checkpoint_id=folder)
    set_state_dict(model, inner, model_state_dict=state["m"], optim_state_dict=state["o"])
    train(later, 6, 13)
    assert torch.equal(vector(made[0]), vector(later[0]))
    alone = {"m": {"first.weight": torch.empty(6, 6)}}
    dcp.load(alone, checkpoint_id=folder)
    assert torch.equal(alone["m"]["first.weight"], agreed)
    return True


def averages_at_the_end_become_their_exact_mean() -> Any:
    made = model, _, rounds = start()
    train(made, 0, 6)
    with torch.no_grad():
        for p in model.parameters():
            p.fill_(dist.get_rank() + 1)
    rounds.finish()
    assert vector(model).eq(1.5).all()
    train(made, 6, 13)
    rounds.finish()
    return sum_of(vector(model))


def a_best_checkpoint_of_the_first_machine_is_everybodys() -> Any:
    made = model, _, rounds = start()
    train(made, 0, 6)
    best = {name: torch.full_like(tensor, 3) for name, tensor in model.state_dict().items()}
    if dist.get_rank() == 0:
        model.load_state_dict(best)
    rounds.finish()
    assert vector(model).eq(3).all()
    return True


def weights_of_one_other_rank_are_refused() -> Any:
    made = model, _, rounds = start()
    train(made, 0, 6)
    if dist.get_rank() == 1:
        nn.init.zeros_(model.first.weight)
    try:
        rounds.finish()
    except tw.ConfigError as error:
        return "load the same checkpoint on all ranks" in str(error)
    return False


def late_rounds_are_waited_for() -> Any:
    made = model, _, rounds = start(late=2, fragments=2)
    seen: list[str] = []

    def judge() -> None:
        seen.append(sum_of(model.state_dict()["first.weight"]))
        with rounds.agreed_model():
            assert sum_of(model.first.weight) == seen[-1]

    train(made, 0, 9, judge)
    once = start(late=2, fragments=2)
    train(once, 0, 9)
    assert torch.equal(vector(model), vector(once[0]))
    rounds.finish()
    return seen, sum_of(vector(model))


def gossip_shows_a_mean_where_asked() -> Any:
    made = model, _, rounds = start(tw.choco_sgd(H=2))
    train(made, 0, 5)
    own, seen = vector(model), []
    for mean in (False, True):
        with rounds.agreed_model(mean=mean):
            seen.append(vector(model))
    assert torch.equal(own, vector(model))
    both = [torch.empty_like(own) for _ in range(2)]
    dist.all_gather(both, seen[0])
    assert not torch.equal(*both)
    torch.testing.assert_close(seen[1], (both[0] + both[1]) / 2)
    return sum_of(seen[1])


def main() -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    found = {name: program() for name, program in PROGRAMS.items()}
    print(json.dumps(found), flush=True)
    dist.barrier()
    os._exit(0)


PROGRAMS = {
    program.__name__: program
    for program in (
        judging_changes_nothing, a_state_is_the_agreed_one, goes_on_from_its_own_state,
        goes_on_from_its_own_state_loaded_first, other_weights_loaded_after_a_state_stay,
        averages_are_swapped_in_and_out, after_the_rounds_have_ended_a_state_is_the_model,
        a_distributed_checkpoint_holds_one_model, averages_at_the_end_become_their_exact_mean,
        a_best_checkpoint_of_the_first_machine_is_everybodys,
        weights_of_one_other_rank_are_refused, late_rounds_are_waited_for,
        gossip_shows_a_mean_where_asked,
    )
}  # fmt: skip

if __name__ == "__main__":
    if len(sys.argv) > 1:
        PROGRAMS = {name: PROGRAMS[name] for name in sys.argv[1:]}
    main()
