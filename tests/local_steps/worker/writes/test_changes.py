"""What a program does to its model after LocalSGD was made is followed by all, or named."""

from __future__ import annotations

import copy

import pytest
import torch

import thinwire as tw
from tests.local_steps.runtime.runtime_cases import (
    Run,
    momentum,
    net,
    replicas_agree,
    same_bits,
    through_a_file,
    vector,
)

EVERY = {
    "server": tw.qsparse_local_sgd(H=2),
    "gather": {**tw.qsparse_local_sgd(H=2), "exchange": tw.Gather()},
    "gather, bounded": {**tw.qsparse_local_sgd(H=2), "exchange": tw.Gather(bound=2.0)},
    "outer step": {"H": 2, "outer": tw.Nesterov()},
    "all-reduce": {"H": 2, "exchange": tw.AllReduce()},
    "ring": tw.qprsgd_ring(H=2),
    "marsit": {**tw.marsit(), "H": 2},
    "gossip": tw.qprsgd_gossip(H=2),
    "choco": {**tw.choco_sgd(), "H": 2},
}
TOGETHER = ("server", "gather", "outer step", "all-reduce", "ring")


def still(run: Run, steps: int) -> None:
    """Steps with gradients of 0: only what the rounds do moves the model."""
    for _ in range(steps):
        for model in run.nets:
            for p in model.parameters():
                p.grad = torch.zeros_like(p)
        run.cluster.step()


def load(model: torch.nn.Module, weights: torch.nn.Module) -> None:
    model.load_state_dict(weights.state_dict())


def load_data(model: torch.nn.Module, weights: torch.nn.Module) -> None:
    for p, q in zip(model.parameters(), weights.parameters(), strict=True):
        p.data.copy_(q.data)


@pytest.mark.exhaustive
@pytest.mark.parametrize("how", [load, load_data])
@pytest.mark.parametrize("method", EVERY)
def test_weights_loaded_before_the_first_step_are_kept(method: str, how) -> None:
    run, trained = Run(3, **EVERY[method]), net(5)
    for model in run.nets:
        how(model, trained)
    still(run, 4)
    for model in run.nets:
        torch.testing.assert_close(vector(model), vector(trained), atol=1e-7, rtol=0)


@pytest.mark.parametrize("method", TOGETHER)
def test_weights_loaded_between_two_rounds_are_kept(method: str) -> None:
    run, trained = Run(3, **EVERY[method]).steps(4), net(5)
    for model in run.nets:
        load(model, trained)
    # What was not sent before is still to come; a look right after the round tells the rest.
    for shell in run.shells:
        for held in (shell.worker.state.exchange_state, shell.worker.state.outer):
            for tensor in held.values():
                tensor.zero_()
    still(run, 2)
    replicas_agree(run.nets)
    torch.testing.assert_close(vector(run.nets[0]), vector(trained), atol=1e-7, rtol=0)
    assert run.shells[0].round == 3


def test_weights_loaded_on_one_rank_alone_are_an_error_on_all() -> None:
    run = Run(3, **EVERY["server"]).steps(2)
    with torch.no_grad():
        run.nets[1][2].bias.add_(1)
    with pytest.raises(tw.ConfigError) as error:
        run.steps(2)
    assert "rank 1 and rank 0" in str(error.value)
    assert "the values of tensor '2.bias'" in str(error.value)
    assert "on rank 1 tensor '2.bias' was written to" in str(error.value)


def test_gossip_of_ranks_that_began_from_other_weights_is_refused() -> None:
    run = Run(3, **EVERY["gossip"])
    load(run.nets[2], net(5))
    with pytest.raises(tw.FrameError, match="started from different weights"):
        run.steps(2)


def test_weights_that_are_swapped_and_put_back_change_nothing() -> None:
    run, other = Run(2, momentum, **EVERY["server"]).steps(4), Run(2, momentum, **EVERY["server"])
    other.steps(4)
    for model in run.nets:
        own = copy.deepcopy(model.state_dict())
        load(model, net(5))
        model.load_state_dict(own)
    same_bits(vector(run.steps(4).nets[0]), vector(other.steps(4).nets[0]))
    same_bits(run.shells[0].stats.totals(), other.shells[0].stats.totals())


@pytest.mark.exhaustive
@pytest.mark.parametrize("amid", [False, True])
@pytest.mark.parametrize("method", TOGETHER)
def test_a_frozen_layer_stays_and_an_unfrozen_one_joins(method: str, amid: bool) -> None:
    run = Run(3, momentum, **EVERY[method]).steps(5 if amid else 4)
    for model in run.nets:
        model[0].requires_grad_(False)
    # Amid a round each rank has moved it by itself: then rank 0's is kept.
    frozen = run.nets[0][0].weight.detach().clone()
    run.steps(5 if amid else 4)
    for model in run.nets:
        same_bits(model[0].weight.detach(), frozen)
    replicas_agree(run.nets)
    assert run.shells[0].worker.spans.names == ("2.weight", "2.bias")
    for model in run.nets:
        model[0].requires_grad_(True)
    run.steps(4)
    replicas_agree(run.nets)
    assert not torch.equal(run.nets[0][0].weight, frozen)


def test_layers_given_to_the_inner_optimizer_later_join() -> None:
    def head_alone(params) -> torch.optim.Optimizer:
        return torch.optim.SGD([p for p in params if p.requires_grad], lr=0.1, momentum=0.9)

    def body_frozen() -> torch.nn.Module:
        model = net()
        model[0].requires_grad_(False)
        return model

    run = Run(3, head_alone, body_frozen, **EVERY["server"]).steps(2)
    before = run.nets[0][0].weight.detach().clone()
    for model, shell in zip(run.nets, run.shells, strict=True):
        model[0].requires_grad_(True)
        shell.inner.add_param_group({"params": list(model[0].parameters())})
    run.steps(4)
    replicas_agree(run.nets)
    assert not torch.equal(run.nets[0][0].weight, before)
    assert run.shells[0].worker.spans.names == ("0.weight", "0.bias", "2.weight", "2.bias")


def test_a_layer_frozen_on_one_rank_alone_is_an_error_on_all() -> None:
    run = Run(3, **EVERY["server"]).steps(2)
    run.nets[2][0].bias.requires_grad_(False)
    with pytest.raises(tw.ConfigError, match=r"how tensor '0.bias' trains"):
        run.steps(2)


def test_in_gossip_a_layer_cannot_be_frozen_amid_a_run() -> None:
    run = Run(3, **EVERY["gossip"]).steps(2)
    for model in run.nets:
        model[0].requires_grad_(False)
    with pytest.raises(tw.ConfigError, match=r"tensor '0.weight' \(and 1 more\) was frozen"):
        run.step()


def test_a_state_saved_while_a_layer_was_frozen_goes_on_in_the_same_bits() -> None:
    run, again = (Run(2, momentum, **EVERY["server"]) for _ in range(2))
    run.steps(2)
    for model in (*run.nets, *again.nets):
        model[0].requires_grad_(False)
    run.steps(4)
    for model, shell, old, saved in zip(
        again.nets, again.shells, run.nets, run.shells, strict=True
    ):
        shell.load_state_dict(through_a_file(saved.state_dict()))
        model.load_state_dict(old.state_dict())
    again.done = run.done
    same_bits(vector(again.steps(4).nets[0]), vector(run.steps(4).nets[0]))


def test_ranks_with_other_numbers_of_batches_hear_that() -> None:
    run = Run(2, **{**EVERY["server"], "H": 3}).steps(2)
    first, second = run.shells
    run.gradients()
    with pytest.raises(tw.FrameError, match="different numbers of batches"):
        run.cluster.run([first.steps(), second.runner.sync_coroutine()])


def test_two_models_in_one_list_may_name_their_tensors_alike() -> None:
    a, b = torch.nn.Linear(3, 1), torch.nn.Linear(3, 1)
    named = [*a.named_parameters(), *b.named_parameters()]
    inner = torch.optim.SGD([p for _, p in named], lr=0.1)
    optimizer = tw.LocalSGD(named, inner, **tw.local_sgd(H=1))
    a.requires_grad_(False)
    (a(torch.ones(1, 3)) + b(torch.ones(1, 3))).sum().backward()
    before = b.weight.detach().clone()
    optimizer.step()
    torch.testing.assert_close(b.weight, before - 0.1)
    assert optimizer.worker.spans.names == ("weight", "bias")


def test_torch_reads_the_state_and_no_step_is_taken() -> None:
    from torch.distributed.checkpoint.state_dict import (
        get_optimizer_state_dict,
        set_optimizer_state_dict,
    )

    model = net()
    inner = torch.optim.Adam(model.parameters())
    optimizer = tw.LocalSGD(model, inner, **tw.local_sgd(H=1))
    read = get_optimizer_state_dict(model, optimizer)
    assert optimizer.round == 0
    assert read["state"].keys() == {name for name, _ in model.named_parameters()}
    model(torch.ones(1, 6)).sum().backward()
    optimizer.step()
    read = get_optimizer_state_dict(model, optimizer)
    other = net()
    adam = torch.optim.Adam(other.parameters())
    again = tw.LocalSGD(other, adam, **tw.local_sgd(H=1))
    set_optimizer_state_dict(other, again, read)
    same_bits(adam.state_dict()["state"], inner.state_dict()["state"])
    # The state names its round; reading it has taken no step.
    assert (again.round, again.runner.local) == (1, 0)


@pytest.mark.parametrize("wrapped", ["saved", "loaded"])
def test_a_state_crosses_from_a_compiled_model_to_a_plain_one_and_back(wrapped: str) -> None:
    models = {"saved": net(), "loaded": net()}
    made = {}
    for name, model in models.items():
        given = torch.compile(model, backend="eager") if name == wrapped else model
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        made[name] = tw.LocalSGD(given, inner, **tw.local_sgd(H=1))
    models["saved"](torch.ones(1, 6)).sum().backward()
    made["saved"].step()
    made["loaded"].load_state_dict(made["saved"].state_dict())
    same_bits(vector(models["loaded"]), vector(models["saved"]))


def test_a_buffer_made_by_expand_becomes_rank_0s() -> None:
    def model(scale: float) -> torch.nn.Module:
        made = net()
        made.register_buffer("scale", torch.full((1, 4), scale).expand(3, 4))
        return made

    made = iter([model(1.0), model(2.0)])
    run = Run(2, model=lambda: next(made))
    assert run.nets[1].scale.tolist() == [[1.0] * 4] * 3


def test_steps_of_the_inner_optimizer_itself_count_as_learned() -> None:
    run = Run(2, **EVERY["outer step"])
    for step in range(3):
        run.gradients()
        for shell in run.shells:
            shell.inner.step()
        run.done += 1
        if step == 1:
            run.cluster.sync()
            replicas_agree(run.nets)
    run.step()
    run.step()
    replicas_agree(run.nets)
    assert run.shells[0].round == 2
