"""One rank's state resumes any number of ranks; ranks compare what they have loaded."""

from __future__ import annotations

import logging

import pytest
import torch
from runtime_cases import Run, adam, net, same_bits, through_a_file, vector

import thinwire as tw

METHODS = {name: preset() for name, preset in tw.PRESETS.items() if name != "diloco"}
METHODS |= {
    "diloco": tw.diloco(H=4),
    "streaming_diloco": tw.streaming_diloco(H=4, late=1),
    "late": {**tw.qsparse_local_sgd(H=4), "late": 3, "residual": "bfloat16"},
    "downlink": {"H": 4, "compressor": tw.Sign(), "exchange": tw.Server(downlink=tw.Sign())},
}
STEPS = 18


def file_of(run: Run, rank: int = 0) -> tuple[dict, dict]:
    with run.shells[rank].agreed_model():
        return through_a_file((run.nets[rank].state_dict(), run.shells[rank].state_dict()))


def loaded(N: int, files: list[tuple[dict, dict]], **method) -> Run:
    run = Run(N, adam, lambda: net(seed=1), **method)
    for model, optimizer, (weights, state) in zip(run.nets, run.shells, files, strict=True):
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)
    return run


@pytest.mark.parametrize("N", [1, 3, 4])
@pytest.mark.parametrize("name", METHODS)
def test_rank_0s_file_resumes_any_number_of_ranks(name: str, N: int, caplog) -> None:
    method = METHODS[name]
    before = Run(3, adam, **method).steps(STEPS)
    weights, _ = file = file_of(before)
    run = loaded(N, [file] * N, **method)
    for model, optimizer in zip(run.nets, run.shells, strict=True):
        with optimizer.agreed_model():
            same_bits(dict(model.state_dict()), dict(weights))
    with caplog.at_level(logging.WARNING, "thinwire"):
        run.steps(STEPS).cluster.sync()
    (line,) = caplog.messages
    assert "had not sent yet is lost" in line
    assert all(float(s["step"]) == 2 * STEPS for s in run.shells[-1].state.values())
    if run.shells[0].worker.settings.in_step:
        assert run.shells[0].position == 2 * STEPS
        for model in run.nets[1:]:
            same_bits(vector(model), vector(run.nets[0]))
    # It has learned on, and is not where the second seed began.
    assert (vector(run.nets[-1]) - vector(before.nets[0])).norm() < 0.7 * (
        vector(net(seed=1)) - vector(before.nets[0])
    ).norm()


def test_the_rank_that_saved_keeps_its_residual_and_all_keep_the_outer_state() -> None:
    method = {**tw.qsparse_local_sgd(H=4, density=0.1), "outer": tw.Nesterov()}
    before = Run(2, adam, **method).steps(STEPS)
    run = loaded(2, [file_of(before)] * 2, **method)
    assert before.shells[0].residual.any()
    same_bits(run.shells[0].residual, before.shells[0].residual)
    assert not run.shells[1].residual.any()
    for optimizer in run.shells:
        same_bits(optimizer.worker.state.outer, before.shells[0].worker.state.outer)
        assert (optimizer.round, optimizer.runner.local) == (4, 2)


def test_a_state_that_a_plain_optimizer_has_loaded_keeps_its_round(caplog) -> None:
    method = tw.qsparse_local_sgd(H=4)
    weights, state = file_of(Run(2, adam, **method).steps(STEPS))

    def model() -> torch.nn.Module:
        (made := net(seed=1)).load_state_dict(weights)
        return made

    def inner(params) -> torch.optim.Optimizer:
        (made := adam(params)).load_state_dict(state)
        return made

    run = Run(3, inner, model, **method)
    assert [(each.round, each.position) for each in run.shells] == [(4, STEPS)] * 3
    assert "thinwire_round" not in run.shells[0].param_groups[0]
    assert run.steps(2).shells[0].round == 5
    (line,) = caplog.messages
    assert "What all ranks had not sent yet is lost, with their last 2 local steps" in line


def test_a_file_for_each_rank_loses_nothing_and_logs_nothing(caplog) -> None:
    method = tw.qsparse_local_sgd(H=4)
    before = Run(2, adam, **method).steps(STEPS)
    run = loaded(2, [file_of(before, rank) for rank in range(2)], **method)
    run.done = STEPS
    same_bits(vector(run.steps(5).nets[1]), vector(before.steps(5).nets[1]))
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("steps", "seed", "words"),
    [
        (STEPS + 4, 0, "round 4 and 2 local steps, but rank 1 has loaded a checkpoint of round 5"),
        (STEPS + 1, 0, "but rank 1 has loaded a checkpoint of round 4 and 3 local steps"),
        (STEPS, 2, "ranks 0 and 1 have loaded checkpoints of different runs"),
    ],
)
def test_different_checkpoints_are_refused_before_a_step(steps: int, seed: int, words: str) -> None:
    method = tw.qsparse_local_sgd(H=4)
    other = Run(2, adam, lambda: net(seed), **method).steps(steps)
    run = loaded(2, [file_of(Run(2, adam, **method).steps(STEPS)), file_of(other, 1)], **method)
    before = vector(run.nets[0])
    with pytest.raises(tw.ConfigError, match=words):
        run.step()
    same_bits(vector(run.nets[0]), before)


def test_a_rank_that_has_loaded_nothing_is_named() -> None:
    method = tw.qsparse_local_sgd(H=4)
    run = Run(2, adam, **method)
    run.shells[1].load_state_dict(file_of(Run(2, adam, **method).steps(8), 1)[1])
    with pytest.raises(tw.ConfigError, match="round 2, but rank 0 has loaded none"):
        run.step()
