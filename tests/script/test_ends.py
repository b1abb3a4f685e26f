"""A script that spawns its own ranks needs no call at its end, and never hangs there."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.script.ddp_runs import HERE, THINWIRE_RUN, command

pytestmark = pytest.mark.network


def ended(folder: Path, way: str) -> tuple[list[dict[str, Any]], str]:
    done = command(*THINWIRE_RUN, sys.executable, HERE / "ends.py", folder, way)
    assert done.returncode == 0, done.stderr[-4000:]
    assert "Traceback" not in done.stderr
    return [json.loads((folder / f"{rank}.json").read_text()) for rank in range(2)], done.stderr


@pytest.mark.in_ci("destroy")
@pytest.mark.parametrize("way", ["destroy", "exit"])
def test_the_last_round_runs_by_itself(tmp_path: Path, way: str) -> None:
    (first, second), log = ended(tmp_path, way)
    assert first["saved"] == second["saved"] != first["end"] == second["end"]
    assert "training ended after 2 rounds" in log
    assert log.count("lacks the last 5 of 13 steps") == 1
    assert "no round has sent" not in log


@pytest.mark.exhaustive
def test_weights_that_one_rank_has_written_stay(tmp_path: Path) -> None:
    (first, second), log = ended(tmp_path, "an average")
    assert first["end"] == [[0.5] * 8]
    assert second["end"] == second["saved"]
    assert "training ended after 1 round:" in log


@pytest.mark.exhaustive
def test_a_model_that_was_scored_stays(tmp_path: Path) -> None:
    (first, second), _ = ended(tmp_path, "a score")
    assert first["saved"] == first["end"] == second["end"]


@pytest.mark.exhaustive
def test_a_rank_that_exits_amid_training_ends_the_job(tmp_path: Path) -> None:
    done = command(*THINWIRE_RUN, sys.executable, HERE / "ends.py", tmp_path, "one fails")
    assert done.returncode == 1
    assert "exit code 3" in done.stderr or "Connection" in done.stderr


@pytest.mark.exhaustive
def test_an_exit_code_is_a_failure(tmp_path: Path) -> None:
    done = command(*THINWIRE_RUN, sys.executable, HERE / "ends.py", tmp_path, "an exit code")
    assert done.returncode == 1
    assert "training ended" not in done.stderr
    found = [json.loads(file.read_text()) for file in tmp_path.glob("*.json")]
    assert found
    assert all(rank["end"] != rank["saved"] for rank in found)  # Each has its own local steps.


@pytest.mark.exhaustive
def test_a_script_without_ddp_is_told_so_once_and_no_saving_is_claimed(tmp_path: Path) -> None:
    _, log = ended(tmp_path, "no wrapper")
    assert log.count("has found nothing to take over") == 1
    assert "wrap the model in DistributedDataParallel" in log
    assert "fewer bytes" not in log
