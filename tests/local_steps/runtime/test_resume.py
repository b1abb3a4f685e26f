"""One rank's state resumes any number of ranks; ranks compare what they have loaded."""

from __future__ import annotations

import logging
import subprocess
from pathlib import Path

import pytest
import torch

import thinwire as tw
from tests.helpers import forked
from tests.local_steps.runtime.runtime_cases import (
    Run,
    adam,
    backward,
    net,
    same_bits,
    through_a_file,
    vector,
)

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


@pytest.mark.exhaustive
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
    ("steps", "words"),
    [
        (
            STEPS + 4,
            "rank 1 has loaded a checkpoint of round 5 and 2 local steps, and they are of ",
        ),
        (STEPS, "ranks 0 and 1 have loaded checkpoints of different runs"),
    ],
)
def test_checkpoints_of_different_runs_are_refused_before_a_step(steps: int, words: str) -> None:
    method = tw.qsparse_local_sgd(H=4)
    other = Run(2, adam, lambda: net(2), **method).steps(steps)
    run = loaded(2, [file_of(Run(2, adam, **method).steps(STEPS)), file_of(other, 1)], **method)
    before = vector(run.nets[0])
    with pytest.raises(tw.ConfigError, match=words):
        run.step()
    same_bits(vector(run.nets[0]), before)


@pytest.mark.in_ci("qsparse_local_sgd-0-None", "qsparse_local_sgd-0-17", "qsparse_local_sgd-2-None")
@pytest.mark.slow
@pytest.mark.parametrize("older", [None, STEPS - 1, 4])
@pytest.mark.parametrize("winner", [0, 2])
@pytest.mark.parametrize("name", ["qsparse_local_sgd", "diloco", "late", "downlink"])
def test_the_newest_round_that_any_rank_has_loaded_wins(name, winner, older, caplog) -> None:
    method = METHODS[name]
    before = Run(3, adam, **method).steps(older or 0)
    files = {1: file_of(before, 1)} if older else {}
    files[winner] = file_of(before.steps(STEPS - before.done), winner)
    run = Run(3, adam, lambda: net(seed=1), **method)
    for rank, (weights, state) in files.items():
        run.nets[rank].load_state_dict(weights)
        run.shells[rank].load_state_dict(state)
    run.cluster._compare_loaded()
    saved = before.shells[winner]
    for rank, optimizer in enumerate(run.shells):
        assert optimizer.position == STEPS
        same_bits(optimizer.anchor, saved.anchor)
        same_bits(optimizer.worker.state.outer, saved.worker.state.outer)
        same_bits(optimizer.inner.state_dict()["state"], saved.inner.state_dict()["state"])
        if saved.residual is not None:
            same_bits(
                optimizer.residual, saved.residual if rank == winner else 0 * saved.residual.abs()
            )
    assert f"step {STEPS} from rank {winner}" in caplog.text
    assert "Your loop's own step, epoch and data loader have not followed" in caplog.text
    assert "had not sent yet is lost" in caplog.text
    run.steps(9).cluster.sync()
    same_bits(vector(run.nets[0]), vector(run.nets[1]))


def test_an_older_state_is_refused_if_no_rank_has_loaded_the_newest_model() -> None:
    method = tw.qsparse_local_sgd(H=4)
    before, run = Run(2, adam, **method), Run(2, adam, **method)
    for rank, optimizer in enumerate(run.shells):
        optimizer.load_state_dict(file_of(before.steps(8), rank)[1])
    with pytest.raises(
        tw.ConfigError, match="no rank has loaded the model that belongs to the new"
    ):
        run.step()


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["choco_sgd", "qsparse_async"])
def test_workers_with_models_of_their_own_restart_from_one_that_has_loaded(name: str) -> None:
    before = Run(3, adam, **METHODS[name]).steps(STEPS)
    run = Run(3, adam, lambda: net(seed=1), **METHODS[name])
    for rank in (1, 2):
        run.shells[rank].load_state_dict(file_of(before, rank)[1])
    run.cluster._compare_loaded()
    for model in run.nets:
        same_bits(vector(model), before.shells[1].agreed)
    run.steps(9).cluster.sync()


def test_a_rank_that_has_loaded_nothing_gets_rate_schedule_and_frozen_weights() -> None:
    def started(seed: int) -> tuple[Run, list]:
        def model() -> torch.nn.Module:
            (made := net(seed))[0].requires_grad_(False)
            return made

        run = Run(2, lambda params: adam(p for p in params if p.requires_grad), model, H=4)
        return run, [torch.optim.lr_scheduler.MultiStepLR(s, [3, 9], 0.5) for s in run.shells]

    def train(run: Run, schedules: list, steps: int) -> None:
        for _ in range(steps):
            run.step()
            for each in schedules:
                each.step()

    before, old = started(0)
    train(before, old, 8)
    run, schedules = started(1)
    weights, state = file_of(before, 1)
    run.nets[1].load_state_dict(weights)
    run.shells[1].load_state_dict(state)
    schedules[1].load_state_dict(old[1].state_dict())
    train(run, schedules, 1)
    # Its first gradient was one of the weights that it began with, and is not applied.
    same_bits(vector(run.nets[0]), vector(before.nets[0]))
    train(run, schedules, 3)
    assert [s.param_groups[0]["lr"] for s in run.shells] == [0.0025] * 2
    same_bits(vector(run.nets[0]), vector(run.nets[1]))


class Sites(Run):
    """N sites of S ranks, which take the same steps as under DDP."""

    def __init__(self, N: int, S: int, seed: int, **method) -> None:
        seats = [tw.Seat(rank, N, shard, S) for rank in range(N) for shard in range(S)]
        self.S, self.nets, self.done = S, [net(seed) for _ in seats], 0
        each = zip(self.nets, seats, strict=True)
        self.shells = [tw.LocalSGD(m, adam(m.parameters()), group=s, **method) for m, s in each]
        self.cluster = tw.LockStep(self.shells)

    def gradients(self) -> None:
        for number, model in enumerate(self.nets):
            backward(model, number // self.S, self.done)


@pytest.mark.exhaustive
@pytest.mark.parametrize("who", [(0, 1, 2, 3), (0, 1), (0, 1, 3)], ids=str)
@pytest.mark.parametrize(("old", "new"), [(1, 2), (2, 1), (2, 2)])
def test_a_state_loads_into_sites_of_another_size(old: int, new: int, who, caplog) -> None:
    method = {**tw.qsparse_local_sgd(H=4, density=0.2), "outer": tw.Nesterov()}
    before, run = Sites(4 // old, old, 0, **method).steps(16), Sites(4 // new, new, 1, **method)
    for rank in who:
        run.nets[rank].load_state_dict(before.nets[rank].state_dict())
        run.shells[rank].load_state_dict(through_a_file(before.shells[rank].state_dict()))
    run.cluster._compare_loaded()
    for model, optimizer in zip(run.nets, run.shells, strict=True):
        same_bits(vector(model), vector(before.nets[0]))
        assert (optimizer.round, optimizer.position) == (4, 16)
        assert all(v.any() for v in optimizer.worker.state.outer.values()) == (old <= new)
    assert ("is lost" in caplog.text) == (old != new or len(who) < 4)
    # The ranks of a site have the same moments, and so take the same local steps.
    run.steps(3)
    same_bits(vector(run.nets[0]), vector(run.nets[new - 1]))
    run.steps(1)
    same_bits(vector(run.nets[0]), vector(run.nets[3]))


@pytest.mark.exhaustive
@pytest.mark.network
def test_loops_that_end_at_different_steps_get_an_error_and_do_not_hang(tmp_path) -> None:
    torchrun = forked.torchrun(2)
    program = Path(__file__).with_name("unequal_loops.py")
    subprocess.run([*torchrun, program, tmp_path], capture_output=True, timeout=240, check=False)
    error = (tmp_path / "error-1").read_text()
    assert "rank 0 is in torch.distributed.barrier and waits for rank 1" in error
    assert "rank 1 had not loaded that checkpoint" in error
