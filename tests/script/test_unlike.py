"""A second machine never harms the first, however it differs; the simulator has the links."""

import json
import re
import time
from contextlib import suppress
from pathlib import Path
from statistics import median

import pytest
import torch

from tests.cli import test_run_join
from tests.cli.test_run_join import line_with, machines  # noqa: F401
from tests.script.test_come_and_go import thinwire
from tests.script.test_synchronous import ended, flat, run, warnings_in  # noqa: F401
from thinwire.runs import read_runs

pytestmark = pytest.mark.network
SCRIPT = Path(__file__).with_name("unlike_script.py")
HEAD = SCRIPT.read_text().partition("for step, (inputs")[0]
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


TWO_OPTIMIZERS = """
optimizers = [torch.optim.AdamW(model[n].parameters(), 0.01) for n in (0, 3)]
model[0].bias.register_hook(lambda grad: grad * (torch.inf if step in overflows_at else 1))
for step, (inputs, labels) in enumerate(batches(), 1):
    cross_entropy(model(inputs), labels).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 0.3)
    for each in optimizers:
        each.step()
        each.zero_grad()
torch.save({"last": model.state_dict()}, f"{out}.pt")
"""


@pytest.mark.exhaustive
def test_a_common_clip_does_not_carry_an_overflow_into_another_optimizer(pair) -> None:
    Path("train.py").write_text(HEAD + "del optimizer" + TWO_OPTIMIZERS)
    pair.style = "1:overflows"
    pair.together(*EQUAL)
    assert saved_by(0).equal(saved_by(1))


@pytest.mark.exhaustive
def test_a_late_machine_may_have_weights_of_another_dtype(pair) -> None:
    pair.style = "1:bfloat16,0:fused"
    pair.steps = 300
    Path("held").touch()
    first = pair.listen(EQUAL[0])
    for _ in range(3):
        line_with("computed 24", first.stdout)
    second = pair.join(EQUAL[1])
    line_with("computed 12", first.stdout)
    Path("held").unlink()
    ended(first, second)
    assert saved_by(0).bfloat16().equal(saved_by(1))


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
    # A jump of 2% is more than rounding.
    assert warnings_in(logs) == ({"machines-differ"} if "strays" in traits else set()), logs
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


def test_buffers_that_differ_leave_the_training_to_one_machine(pair) -> None:
    pair.style = "centre"
    _, logs = pair.together()
    assert all("since the model keeps writing buffers" in " ".join(log.split()) for log in logs)


def test_options_hold_for_synchronous_steps_and_status_shows_an_evaluation(pair) -> None:
    pair.style = "statistics,centre,1:evaluates"
    options = "--speed 1 --set buffers=local --set residual=bfloat16"
    with_torch = test_run_join.QUICK.replace("sys.modules['torch'] = None; ", "")
    pair.monkeypatch.setattr(test_run_join, "QUICK", with_torch)  # It checks each --set.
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
    assert logged.evaluations[-1]["training_loss"] < logged.evaluations[1]["training_loss"]


GAN = """
other = nn.Linear(16, 4)
second = torch.optim.SGD(other.parameters(), 0.1)
for inputs, labels in batches():
    for module, stepping, seconds in ((model, optimizer, 0.0002), (other, second, 0.01)):
        time.sleep(seconds * labels.nelement())
        cross_entropy(module(inputs), labels).backward()
        stepping.step()
        stepping.zero_grad()
"""


@pytest.mark.exhaustive
def test_the_unequal_exchanges_of_one_step_are_timed_together(pair) -> None:
    Path("train.py").write_text(HEAD + GAN)
    _, logs = pair.together()
    assert warnings_in(logs) == set(), logs
    # The second optimizer's first pass costs the first one a further exchange.
    assert re.search("finished 4[01] synchronous steps", logs[0])


@pytest.mark.exhaustive
def test_50_000_steps_keep_memory_threads_and_folder_flat(pair) -> None:
    psutil = pytest.importorskip("psutil")
    pair.style = "1:rounds,quiet"
    pair.steps = 50_000
    pair.monkeypatch.setenv("MEET", "2")
    started = pair.listen(EQUAL[0]), pair.join(EQUAL[1])
    launchers = [psutil.Process(each.pid) for each in started]
    samples = []
    while started[0].poll() is None and len(samples) < 700:
        with suppress(psutil.Error, OSError):
            processes = [p for each in launchers for p in (each, *each.children(recursive=True))]
            sizes = [file.stat().st_size for file in Path("run").rglob("*") if file.is_file()]
            memory = sum(p.memory_info().rss for p in processes)
            threads = sum(p.num_threads() for p in processes)
            samples.append((memory, threads, len(sizes), sum(sizes)))
        time.sleep(5)
    _, logs = ended(*started)
    assert "finished 50,000 synchronous steps" in logs[0]
    assert logs[0].count("to suit the measured link") <= 2
    quarter = len(samples) // 4
    spans = samples[quarter : 2 * quarter], samples[-quarter:]
    early, late = ([median(column) for column in zip(*span, strict=True)] for span in spans)
    print("memory, threads, files and their bytes:", early, late, logs[0])
    for before, after, slack in zip(early, late, (5e6, 8, 4, 50e3), strict=True):
        assert after <= before + slack
    assert saved_by(0).equal(saved_by(1))
