"""Which changes make a command train again."""

import json
import os
from pathlib import Path

import pytest

from thinwire.cli.join.changes import changed_input, record_inputs
from thinwire.coordination.machine.channel import INPUTS, SAVED
from thinwire.coordination.machine.inputs import Inputs, stamp_of


@pytest.fixture
def record(tmp_path, monkeypatch) -> bytes:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RATE", "1")
    Path("images").mkdir()
    for name in ("data.csv", "images/0.png", "model.pt"):
        Path(name).write_text("1")
    stamps = {path: stamp_of(path) for path in map(os.path.abspath, ("data.csv", "images"))}
    Path(f"{INPUTS}.1").write_text(json.dumps(Inputs(stamps, ["RATE"], False)))
    Path(SAVED).write_text(json.dumps(os.path.abspath("model.pt")))
    return record_inputs(tmp_path)


@pytest.mark.parametrize(
    ("change", "while_unfinished", "when_finished"),
    [
        (lambda: None, "", ""),
        (lambda: os.utime("data.csv", (1, 1)), "", ""),
        (lambda: Path("data.csv").write_text("22"), *["data.csv has changed"] * 2),
        (lambda: Path("images/1.png").touch(), *["images has changed"] * 2),
        (lambda: os.environ.update(RATE="2"), "", "the variable RATE has changed"),
        (lambda: os.remove("model.pt"), "", "model.pt is gone"),
    ],
)
def test_a_change_is_named(record, change, while_unfinished, when_finished) -> None:
    change()
    assert changed_input(record, "unfinished") == while_unfinished
    assert changed_input(record, "finished") == when_finished


def test_a_scheduler_does_not_repeat_a_job_whose_model_was_moved(record) -> None:
    os.remove("model.pt")
    assert changed_input(record, "finished job") == ""


@pytest.mark.parametrize("damaged", [b"", b"[1]", b"[1, 2, 3, 4]"])
def test_a_damaged_record_shows_no_change(damaged) -> None:
    assert changed_input(damaged, "finished") == ""
