"""Processes whose rounds go on beside their steps: the bits of lock-step, and an end when told."""

from __future__ import annotations

import os
import subprocess
import time
from typing import Any

import pytest
import torch
from torch import nn

import thinwire as tw
from tests.helpers import forked
from tests.helpers.ports import free_port
from tests.local_steps.process_group import overlap_program as program

N = 2
pytestmark = [pytest.mark.exhaustive, pytest.mark.network, pytest.mark.xdist_group("overlap")]


def start(argument: str) -> list[subprocess.Popen[str]]:
    port = str(free_port())
    place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "WORLD_SIZE": str(N)}
    return [
        subprocess.Popen(
            [forked.python(), program.__file__, argument], text=True,
            stdout=subprocess.PIPE, stderr=subprocess.PIPE,
            env={**os.environ, **place, "OMP_NUM_THREADS": "1", "RANK": str(rank)},
        )
        for rank in range(N)
    ]  # fmt: skip


@pytest.fixture(scope="module")
def ranks(tmp_path_factory: pytest.TempPathFactory) -> list[dict[Any, torch.Tensor]]:
    folder = tmp_path_factory.mktemp("overlap")
    processes = start(str(folder))
    ends = [process.communicate(timeout=300) for process in processes]
    assert [process.returncode for process in processes] == [0] * N, ends
    return [torch.load(folder / f"rank{rank}.pt") for rank in range(N)]


@pytest.mark.parametrize("overlap", program.OVERLAPS, ids=str)
@pytest.mark.parametrize("name", program.EXCHANGES)
def test_rounds_in_a_thread_give_the_bits_of_rounds_in_lock_step(ranks, name, overlap) -> None:
    models = [program.net() for _ in range(N)]
    workers = [
        program.optimizer_of(model, name, overlap, group=tw.Seat(rank, N))
        for rank, model in enumerate(models)
    ]
    cluster = tw.LockStep(workers)
    for step in range(program.STEPS):
        for rank, model in enumerate(models):
            program.learn(model, rank, step)
        cluster.step()
    cluster.sync()
    for rank, model in enumerate(models):
        held = nn.utils.parameters_to_vector(model.parameters())
        assert torch.equal(ranks[rank][(name, *overlap)], held)


def test_each_round_says_how_long_it_took_and_how_long_steps_waited(ranks) -> None:
    for rank in ranks:
        for overlap in program.OVERLAPS:
            seconds = rank[("seconds", "gather", *overlap)]
            assert len(seconds) == overlap[1] * (program.STEPS // program.H + 1) + extra(overlap)
            assert all(took > 0 for took, _ in seconds)
            assert all(waited >= 0 for _, waited in seconds)
            if not overlap[0]:
                assert all(took == waited for took, waited in seconds)


def extra(overlap: tuple[int, int, str]) -> int:
    """Rounds of fragments that the last steps have begun, of no whole round."""
    return (program.STEPS % program.H) * overlap[1] // program.H


@pytest.mark.parametrize("name", program.EXCHANGES)
def test_ranks_that_agree_how_late_they_are_hold_one_model(ranks, name: str) -> None:
    held = [rank[name, "auto", 2, "float32"] for rank in ranks]
    assert all(bool(model.isfinite().all()) for model in held)
    if program.EXCHANGES[name][0].replicates:
        assert torch.equal(*held)


def test_a_rank_that_is_told_to_end_waits_for_no_round_on_its_way() -> None:
    first, other = start("interrupted")
    try:
        out, error = first.communicate(timeout=120)
        ended = time.time()
    finally:
        for process in (first, other):
            process.kill()
            process.communicate()
    assert "KeyboardInterrupt" in error
    assert "terminate called" not in error
    assert first.returncode == -2
    # It would wait half a minute for the other, which sleeps.
    assert ended - float(out.split()[-1]) < 15
