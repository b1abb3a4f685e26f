"""Each rank's own files beside a checkpoint: which stay, and what is done without them."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import thinwire as tw
from thinwire.huggingface import last_checkpoint
from thinwire.local_steps.worker.summary import Summary
from thinwire.trainers.attach import Attached
from thinwire.trainers.huggingface.checkpoints import OwnFiles
from thinwire.trainers.rank_state import read_state, resume_rounds, write_own_state


def attached() -> Attached:
    model = torch.nn.Linear(4, 1)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    return tw.attach(model, inner, **tw.qsparse_local_sgd(H=4))


@pytest.mark.parametrize(
    ("limit", "best", "ended", "left"),
    [
        (None, None, True, [2, 4, 6, 8]),
        (2, None, False, [6, 8]),
        (2, 4, False, [4, 8]),
        (1, 4, False, [4, 8]),
        (1, 4, True, [4]),
    ],
)
def test_own_files_stay_by_the_trainers_rules(tmp_path: Path, limit, best, ended, left) -> None:
    for step in (2, 4, 6, 8):
        folder = tmp_path / f"checkpoint-{step}"
        folder.mkdir()
        (folder / "rng_state.pth").touch()
        (folder / "thinwire-0.pt").touch()
        os.utime(folder / "thinwire-0.pt", (step, step))
    args = SimpleNamespace(save_total_limit=limit, output_dir=str(tmp_path), world_size=1)
    checkpoint = best and str(tmp_path / f"checkpoint-{best}")
    files = OwnFiles(args, SimpleNamespace(best_model_checkpoint=checkpoint, global_step=8))
    files.remove_old(ended)
    assert sorted(int(f.name.rpartition("-")[2]) for f in tmp_path.iterdir()) == left


def test_where_the_trainer_writes_it_removes(tmp_path: Path) -> None:
    for step in (2, 4):
        folder = tmp_path / f"checkpoint-{step}"
        folder.mkdir()
        for name in ("thinwire-0.pt", "trainer_state.json"):
            (folder / name).touch()
    args = SimpleNamespace(save_total_limit=1, output_dir=str(tmp_path), world_size=1)
    OwnFiles(args, SimpleNamespace(best_model_checkpoint=None, global_step=4)).remove_old()
    assert len(list(tmp_path.glob("*/thinwire-0.pt"))) == 2


def test_a_file_cut_short_counts_as_missing_and_is_named(tmp_path: Path, caplog) -> None:
    file = tmp_path / "thinwire-0.pt"
    write_own_state(file, attached())
    file.write_bytes(file.read_bytes()[:-100])
    assert not resume_rounds(attached(), str(file))
    assert f"{file} cannot be read" in caplog.text
    assert "the rounds restart" in caplog.text


def test_a_checkpoint_of_other_ranks_keeps_its_round(tmp_path: Path, caplog) -> None:
    file, rounds = tmp_path / "thinwire-5.pt", attached()
    rounds.sync()
    write_own_state(file, rounds)
    state = read_state(file)
    state["settings"]["N"], state["rank"] = 8, 5
    torch.save(state, file)
    again = attached()
    assert resume_rounds(again, str(tmp_path / "thinwire-0.pt"), [str(file)])
    again.resumer.compare_start()
    assert again.round == 1
    assert "What all ranks had not sent yet is lost" in caplog.text


def test_other_settings_are_an_error_with_the_way_out(tmp_path: Path) -> None:
    file = tmp_path / "thinwire-0.pt"
    write_own_state(file, attached())
    state = read_state(file)
    state["settings"]["H"] = 3
    torch.save(state, file)
    with pytest.raises(tw.ConfigError, match=r"remove the thinwire-\*.pt files"):
        resume_rounds(attached(), str(file))


def test_unfinished_checkpoints_are_not_resumed(tmp_path: Path) -> None:
    assert last_checkpoint(tmp_path / "none") is None
    for step, text in ((9, '{"global_step": 9}'), (10, '{"global_step": 10}'), (11, "{"), (12, "")):
        (folder := tmp_path / f"checkpoint-{step}").mkdir()
        if text:
            (folder / "trainer_state.json").write_text(text)
    assert last_checkpoint(tmp_path) == str(tmp_path / "checkpoint-10")


def test_a_resumed_trainer_is_not_warned_of_a_short_run(tmp_path: Path, caplog) -> None:
    """Its model has moved little since the checkpoint, but its residual is of the whole run."""
    model = torch.nn.Linear(300, 1)
    for resumed in (False, True):
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        rounds = tw.attach(model, inner, **tw.qsparse_local_sgd(H=1, density=0.01))
        progress = rounds.worker.summary = Summary(rounds.worker)
        assert not resumed or resume_rounds(rounds, str(tmp_path / "own.pt"))
        model(torch.ones(300)).sum().backward()
        inner.step()
        rounds.sync()
        write_own_state(tmp_path / "own.pt", rounds)
        rounds.detach()
        caplog.clear()
        progress.ended(rounds.stats, os.getpid())
        assert ("too short" in caplog.text) != resumed
