"""Processes that hold a model together inside two sites, by FSDP2, tensor parallel or copies."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.fsdp

import thinwire as tw
from tests.helpers import forked

if not hasattr(torch.distributed.fsdp, "fully_shard"):
    pytest.skip("this torch has no fully_shard", allow_module_level=True)
from tests.local_steps.process_group import site_program as program

pytestmark = [pytest.mark.exhaustive, pytest.mark.network, pytest.mark.xdist_group("sites")]
Ranks = list[dict[str, Any]]


def torchrun(cases: list[str], n: int, folder: Path) -> Ranks:
    command = [*forked.torchrun(n), program.__file__, ";".join(cases), str(folder)]
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    done = subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=400, check=False
    )
    assert done.returncode == 0, done.stderr[-4000:]
    return [torch.load(folder / f"rank{rank}.pt", weights_only=True) for rank in range(n)]


@pytest.fixture(scope="module")
def four(tmp_path_factory: pytest.TempPathFactory) -> Ranks:
    return torchrun([*program.FINE, *program.REFUSED], 4, tmp_path_factory.mktemp("four"))


@pytest.fixture(scope="module")
def alone() -> tuple[torch.Tensor, tw.LocalSGD]:
    return in_one_process(program.STEPS, **program.EXACT)


def in_one_process(steps: int, **settings: Any) -> tuple[torch.Tensor, tw.LocalSGD]:
    """Two ranks that hold all."""
    models = [program.net() for _ in range(2)]
    workers = [
        tw.LocalSGD(
            m, torch.optim.SGD(m.parameters(), lr=0.1, momentum=0.5), group=tw.Seat(rank, 2),
            **settings,
        )
        for rank, m in enumerate(models)
    ]  # fmt: skip
    cluster = tw.LockStep(workers)
    for step in range(steps):
        for worker, model in enumerate(models):
            for p, g in zip(model.parameters(), program.gradients(worker, step), strict=True):
                p.grad = g
        cluster.step()
    if settings.get("late"):
        cluster.sync()
    return program.whole(models[0]), workers[0]


@pytest.mark.parametrize("name", ["exact", "by group", "tensor parallel", "copied"])
def test_a_model_held_by_two_ends_in_the_bits_of_one_held_alone(four, alone, name) -> None:
    for rank in four:
        assert torch.equal(rank[name]["model"], alone[0])


@pytest.mark.parametrize("name", ["sharded", "tensor parallel", "copied"])
def test_amid_a_round_a_site_shows_the_agreed_model_and_trains_on(four: Ranks, name: str) -> None:
    for rank in four:
        assert rank["judged"][name]


def test_a_model_that_fsdp_has_gathered_shows_what_rounds_and_programs_write(four: Ranks) -> None:
    assert [rank["gathered"] for rank in four] == [{"synced": True, "loaded": True}] * 4


@pytest.mark.parametrize("name", ["exact", "tensor parallel", "copied"])
def test_a_site_sends_each_entry_once(four: Ranks, alone, name: str) -> None:
    site = [rank[name] for rank in four[:2]]
    assert sum(rank["d"] for rank in site) == len(alone[0])
    # One frame more a round, of which 26 bytes are its header.
    more = 26 * program.STEPS
    assert sum(rank["sent"] for rank in site) == alone[1].stats.uplink + more


def test_a_model_held_by_three_ends_in_the_same_bits_though_some_hold_nothing(alone, tmp_path):
    ranks = torchrun(["exact", "copied"], 6, tmp_path)
    assert all(torch.equal(rank[name]["model"], alone[0]) for rank in ranks for name in rank)


@pytest.mark.parametrize("name", ["sharded", "tensor parallel", "copied"])
def test_late_rounds_of_fragments_end_in_the_same_bits_however_a_model_is_held(four, name) -> None:
    expected, _ = in_one_process(7, **program.LATE)
    for rank in four:
        assert torch.equal(rank["late"][name], expected)


def test_amid_a_run_a_file_for_others_holds_the_model_of_the_last_round(four: Ranks) -> None:
    for rank in four:
        assert rank["exported"] == {"sharded": True, "tensor parallel": True, "copied": True}


def test_a_loop_as_people_write_it_learns(four: Ranks) -> None:
    assert all(torch.equal(rank["real"]["model"], four[0]["real"]["model"]) for rank in four)
    losses = torch.tensor([rank["real"]["losses"] for rank in four]).mean(0)
    assert losses[-10:].mean() < 0.5 * losses[:10].mean()


@pytest.mark.parametrize("name", program.PRESETS)
def test_every_preset_leaves_one_model_in_a_site(four: Ranks, name: str) -> None:
    held = [rank["presets"][name] for rank in four]
    assert torch.equal(held[0], held[1])
    assert torch.equal(held[2], held[3])
    assert all(bool(model.isfinite().all()) for model in held)
    if program.PRESETS[name]["exchange"].replicates:
        assert torch.equal(held[0], held[2])


@pytest.mark.parametrize(
    ("name", "says"),
    [
        ("two axes", "fully_shard(model, mesh=mesh['gpus'])"),
        ("no group", "LocalSGD(..., group=mesh['sites'])"),
        ("other setting", "in one site, rank 1 differs from rank 0 in H: 4 against 2"),
        ("other mesh", "rank 3 runs its rounds with ranks [1, 3] and holds a replica together "),
        ("turned mesh", "ranks 0 and 1 were given different meshes"),
        ("other shape", "(3, 7) float32 parameter"),
    ],
)
def test_what_cannot_work_is_one_error_on_all_ranks(four: Ranks, name: str, says: str) -> None:
    for rank in four:
        assert rank[name].get("error") == "ConfigError", rank[name]
        assert says in rank[name]["message"]
