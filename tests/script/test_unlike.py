"""A second machine never harms the first, however it differs; tests/simulator has the links."""

import json
from pathlib import Path

import pytest
import torch

from tests.cli.test_run_join import line_with, machines  # noqa: F401
from tests.script.test_come_and_go import thinwire
from tests.script.test_synchronous import ended, flat, run, warnings_in  # noqa: F401
from thinwire.runs import read_runs

pytestmark = pytest.mark.network
SCRIPT = Path(__file__).with_name("unlike_script.py")
EQUAL = "--sync gradients --speed 1", "--speed 1"


@pytest.fixture
def pair(run):  # noqa: F811
    Path("train.py").write_text(SCRIPT.read_text())
    return run


def saved_by(machine):
    return flat(torch.load(f"machine-{machine}.pt")["last"])


@pytest.mark.in_ci("heavy*")
@pytest.mark.parametrize(
    ("traits", "warnings"),
    [
        ("heavy,1:scaler,1:overflows", set()),
        ("clips,1:scaler,1:overflows", set()),
        ("fused,scaler,1:overflows", set()),
        ("spare,clips,scaler,1:overflows", set()),
        ("fused,1:scaler,0:overflows", {"non-finite"}),
        ("ranks,1:scaler,1:overflows", set()),
        ("1:overflows", {"non-finite"}),
    ],
)
def test_all_machines_skip_the_same_steps(pair, traits, warnings) -> None:
    pair.style = traits
    _, logs = pair.together(*EQUAL)
    assert warnings_in(logs) == warnings, logs
    assert "are replaced" not in logs[0]
    assert pair.distance(0, 1) < 0.01


@pytest.mark.exhaustive
def test_a_machine_that_always_overflows_leaves(pair) -> None:
    pair.style = "1:always"
    pair.monkeypatch.setenv("MEET", "2")
    first = pair.listen(EQUAL[0])
    assert "not finite in 8 steps in a row" in pair.join(EQUAL[1]).communicate(timeout=200)[1]
    ended(first)
    assert saved_by(0).isfinite().all()
    assert not saved_by(0).equal(flat(torch.load("machine-0.pt")["first"]))


@pytest.mark.in_ci("spectral*")
@pytest.mark.parametrize(
    ("traits", "is_repaired"),
    [
        ("spectral,1:rounds,1:saves,stops", False),
        ("0:rounds,0:saves", False),
        ("bfloat16,1:fused", True),
        ("ranks,1:strays,1:rounds", True),
    ],
)
def test_machines_that_round_differently_save_the_same_weights(pair, traits, is_repaired) -> None:
    pair.style = traits
    _, logs = pair.together("--speed 1", "--speed 1")
    assert warnings_in(logs) == set(), logs
    assert "local steps" not in logs[0]
    assert ("are replaced" in logs[0]) == is_repaired
    assert saved_by(0).equal(saved_by(1))


@pytest.mark.exhaustive
@pytest.mark.parametrize("culprit", [0, 1])
def test_weights_that_are_not_finite_are_replaced_by_sound_ones(pair, culprit) -> None:
    pair.style = f"{culprit}:breaks"
    _, logs = pair.together(*EQUAL)
    assert f"machine {culprit} gets a new state, since its weights are not finite" in logs[0]
    assert saved_by(0).equal(saved_by(1))


def test_weights_that_are_not_finite_are_neither_handed_on_nor_stored(pair) -> None:
    pair.style = "0:breaks"
    pair.steps = 400
    Path("held").touch()
    first = pair.listen()
    for _ in range(11):
        line_with("computed", first.stdout)
    second = pair.join()
    assert "since the model's weights are not finite" in second.communicate(timeout=200)[1]
    assert second.returncode == 1
    Path("held").unlink()
    _, (log,) = ended(first)
    assert "the training has ended with weights that are not finite" in log
    assert not Path("run/states").exists()


@pytest.mark.exhaustive
def test_a_newcomer_that_needs_local_steps_does_not_end_a_machine_that_insists(pair) -> None:
    pair.steps = 400
    Path("held").touch()
    first = pair.listen("--sync gradients")
    for _ in range(2):
        line_with("computed", first.stdout)
    second = pair.join("--sync updates")
    assert "machine 0 has --sync gradients" in second.communicate(timeout=200)[1]
    Path("held").unlink()
    ended(first)


@pytest.mark.exhaustive
def test_buffers_that_follow_the_samples_lead_to_local_steps_and_a_second_log(pair) -> None:
    pair.style = "centre"
    _, logs = pair.together("--log log.jsonl")
    assert "local steps, since the model's forward pass writes buffers" in logs[0]
    assert '"event": "step"' in Path("log-synchronous.jsonl").read_text()
    assert '"event": "round"' in Path("log.jsonl").read_text()


def test_options_hold_for_synchronous_steps_and_status_shows_an_evaluation(pair) -> None:
    pair.style = "statistics,centre,1:evaluates"
    options = "--speed 1 --set buffers=local --set residual=bfloat16"
    pair.monkeypatch.setenv("MEET", "2")
    first = pair.listen(f"{options} --log log.jsonl")
    second = pair.join(options)
    assert any("evaluates" in line for line in second.stdout), second.stderr.read()
    remark = "machine 1: takes no steps now, as in an evaluation"
    assert any(remark in thinwire("status", "run") for _ in range(20))
    Path("seen").touch()
    _, logs = ended(first, second)
    assert "the machines take local steps" not in logs[0]
    assert "--set residual applies only to local steps" in logs[0]
    one, other = (torch.load(f"machine-{n}.pt")["last"] for n in range(2))
    differing = {name for name in one if not one[name].equal(other[name])}
    assert differing == {"centre", "1.running_mean", "1.running_var"}
    lines = map(json.loads, Path("log.jsonl").read_text().splitlines())
    steps = [(line["step"], line["machines"]) for line in lines if line["event"] == "step"]
    assert steps == [(step, 2) for step in range(1, 41)]
    (logged,), notes = read_runs([Path("log.jsonl")])
    assert (logged.status, notes) == ("done", [])
    assert logged.evaluations[-1]["training_loss"] < logged.evaluations[0]["training_loss"]
