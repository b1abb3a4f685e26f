"""A trainer that comes late arrives at the run's step at once, and knows what the run knows."""

import json
import subprocess
from pathlib import Path

import pytest

from tests.cli.test_run_join import line_with, machines  # noqa: F401
from tests.helpers import forked
from tests.helpers.ports import free_port
from thinwire.cli.invite import invitation_in
from thinwire.script.checks.comparison import LAST_FILE, Saved, difference, read_saves

SCRIPT = Path(__file__).with_name("late_script.py")
exhaustive = pytest.mark.exhaustive


@pytest.mark.in_ci("Trainer---sync gradients")
@pytest.mark.network
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        pytest.param("Trainer", "--sync gradients", marks=pytest.mark.slow),
        pytest.param("Lightning", "--H 4", marks=pytest.mark.slow),
        pytest.param("Trainer", "--H 4", marks=exhaustive),
        pytest.param("Lightning", "--sync gradients", marks=exhaustive),
    ],
)
def test_a_late_trainer_ends_as_the_first_does(machines, monkeypatch, kind, options) -> None:  # noqa: F811
    for library in ("grpc", "transformers", "lightning"):
        pytest.importorskip(library)
    monkeypatch.setenv("XDG_CACHE_HOME", str(Path("cache").resolve()))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    Path("train.py").write_text(SCRIPT.read_text())
    command = *forked.script(has_trainer=True), "train.py", kind
    options += " --speed 1 --batch split"
    place = f"--listen 127.0.0.1:{free_port()} --join run"
    started = [machines.start(f"{place} {options}", *command, "machine-0")]
    line_with("this is machine", started[0].stderr)
    monkeypatch.setenv("THINWIRE_JOIN", invitation_in(Path("run")).text)
    started.append(machines.start(options, *command, "machine-1"))
    subprocess.run([*command, "alone"], check=True, capture_output=True)
    logs = [each.communicate(timeout=200)[1] for each in started]
    assert [each.returncode for each in started] == [0, 0], logs
    names = ("alone", "machine-0", "machine-1")
    alone, first, late = (json.loads(Path(f"{name}.json").read_text()) for name in names)

    assert alone["end"] == first["end"] == late["end"] == 250, logs
    assert alone["rate"] == pytest.approx(first["rate"]) == late["rate"]
    assert first["weights"] == late["weights"]
    arrival = late["steps"][1][0]
    assert 45 <= arrival < 200, logs
    assert late["loaded"] <= 10 * 8, "only a few batches beside those of its first steps"
    assert late["evaluations"] <= 25 - arrival // 10
    assert late["epochs"].items() <= alone["epochs"].items()
    parts = [dict(each["steps"]) for each in (alone, first, late)]
    for step in range(230, 250):
        assert sorted(parts[1][step] + parts[2][step]) == sorted(parts[0][step])
    assert ("taken over the optimizer's state" in logs[1]) == ("--H" in options)


def test_the_last_line_names_the_machine_that_has_had_all_steps() -> None:
    late = read_saves(json.dumps({LAST_FILE: Saved(160, 160, 2, (), 150)}))
    text = difference("machine", (0, 1), late, {LAST_FILE: Saved(60, 60, 1)})
    assert "Take the file of machine 1: machine 0 has joined at step 150" in text
