"""The DDP hook on three ranks over Gloo, in one job; and its arguments."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
import torch
from torch import nn

import thinwire as tw
from tests.helpers import forked
from tests.helpers.unpatched import users_environment
from tests.sync.gradients import hook_program

RANKS = 3


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, str]:
    folder = tmp_path_factory.mktemp("hook")
    command = [*forked.torchrun(RANKS), hook_program.__file__, str(folder), "cpu"]
    done = subprocess.run(
        command, env=users_environment(), capture_output=True, text=True, timeout=300, check=False
    )
    return folder, done.stderr


@pytest.mark.network
@pytest.mark.xdist_group("gradient_hook")
@pytest.mark.parametrize("case", hook_program.CASES)
def test_on_three_ranks(case: str, job: tuple[Path, str]) -> None:
    folder, errors = job
    assert len([*folder.glob(f"{case}-*")]) == RANKS, errors[:6000]


def test_the_compilers_own_reducer_is_refused() -> None:
    model = nn.Linear(1, 1)
    state = tw.GradientHookState(model)
    with pytest.raises(tw.ConfigError, match="python_reducer"):
        tw.gradient_hook(state, (torch.ones(1, 1), model.weight))
    model._use_python_reducer = True
    with pytest.raises(tw.ConfigError, match="python_reducer"):
        tw.GradientHookState(model)


def skipping() -> nn.Module:
    model = nn.Linear(1, 1)
    model.skip_all_reduce_unused_params = True
    return model


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"bits": 5}, "bits is 5; choose one of 16, 8, 4, 3, 2, 1, 0.5, 0.25"),
        ({"model": None}, "model is a NoneType; give the DDP model"),
        ({"process_group": 4}, "process_group is 4; .* bits by name"),
        ({"scaler": 1024.0}, "scaler is 1024.0; give a torch.amp.GradScaler"),
        ({"optimizer": "adam"}, "optimizer is 'adam'; give a torch.optim.Optimizer"),
        ({"model": skipping()}, "skip_all_reduce_unused_params=False"),
        ({"model": nn.Linear(1, 1, dtype=torch.complex64)}, "complex parameters"),
    ],
)
def test_a_wrong_argument_is_named(wrong: dict, message: str) -> None:
    with pytest.raises(tw.ConfigError, match=message):
        tw.GradientHookState(**{"model": nn.Linear(1, 1)} | wrong)


def test_a_hook_without_its_state_says_what_to_write() -> None:
    with pytest.raises(tw.ConfigError, match=r"a NoneType; write .*GradientHookState\(ddp\)"):
        tw.gradient_hook(None, None)
