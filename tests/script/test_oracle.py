"""Two machines must save one machine's weights, or the log gives a true reason why not."""

import re
import subprocess
import time
from pathlib import Path

import pytest
import torch

from tests.cli.test_run_join import line_with, machines  # noqa: F401
from tests.helpers import forked
from tests.helpers.ports import free_port
from tests.script.generated import CHANGES, CHECKPOINTS, NOT_ADDITIVE, Script, script_of
from tests.transport.listener.forwarder import Forwarder
from thinwire.cli.invite import invitation_in

pytestmark = pytest.mark.network
IN_CI = 4
LIBRARIES = {"Accelerate": "accelerate", "Trainer": "transformers", "Lightning": "lightning"}
TOLERANCE = 0.01
"""Of the whole move of the weights."""


def start_both(script: Script, machines, monkeypatch, command, sync="gradients", first_options=""):  # noqa: F811
    pytest.importorskip("grpc")
    pytest.importorskip(LIBRARIES.get(script.loop, "torch"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(Path("cache").resolve()))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.delenv("THINWIRE_JOIN", raising=False)
    for name, text in script.files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)
    address = Path("run/.address")
    port = int(address.read_text().split(":")[-1]) if address.exists() else free_port()
    # A model has no ordinary weights inside a transform, so its calls cannot be checked.
    shared = "--speed 1" + " --batch split" * (script.gradients == "torch.func")
    options = f"--listen 127.0.0.1:{port} --join run --sync {sync} {shared} {first_options}"
    first = machines.start(options, *command, "machine-0")
    line_with("this is machine", first.stderr)
    monkeypatch.setenv("THINWIRE_JOIN", invitation_in(Path("run")).text)
    options = shared
    if script.difference == "link":
        link = Forwarder(port)
        machines.callback(link.close)
        link.change = dict.fromkeys(("up", "down"), with_bad_spells)
        options += f" --join 127.0.0.1:{link.port}"
    return first, machines.start(options, *command, "machine-1")


def with_bad_spells(data: bytes) -> bytes:
    """Lets the link stand still in every other second."""
    time.sleep(max(0.0, 1 - time.monotonic() % 2))
    return data


def figures_in(printed: str) -> list[float]:
    return [float(each) for each in re.findall(r"figure (\S+)", printed)]


def assert_one_training(script: Script, machines, monkeypatch, ranks=1):  # noqa: F811
    command = *forked.script(script.loop in LIBRARIES, ranks), "train.py"
    first, second = start_both(script, machines, monkeypatch, command)
    printed, log = first.communicate(timeout=200)
    log = " ".join(log.split())
    said = script, log, second.communicate(timeout=200)[1]
    assert (first.returncode, second.returncode) == (0, 0), said
    plain = subprocess.run([*command, "alone"], check=True, capture_output=True, text=True)
    has_dropped = "so the others drop it" in log
    assert not has_dropped or script.skip == "out of memory", said
    assert "gradients of different batches" not in log, said
    assert not re.search(r"(?<![-\w])rounds?\b(?! trip)", log), said
    if ranks == 1 and not has_dropped:
        expected = pytest.approx(figures_in(plain.stdout), rel=TOLERANCE, nan_ok=True)
        assert figures_in(printed) == expected, said
    alone, *joined = (torch.load(f"{name}.pt") for name in ("alone", "machine-0", "machine-1"))
    move = (alone["last"] - alone["first"]).norm()
    assert joined[0]["last"].equal(joined[1]["last"]), said
    # Of two passes on one batch, only the mean loss is shared.
    has_one_loss = not has_dropped and script.gradients != "an attack"
    if has_one_loss:
        assert joined[0]["loss"] == pytest.approx(joined[1]["loss"], rel=1e-5, nan_ok=True), said
    for each in joined:
        assert (each["last"] - alone["last"]).norm() < TOLERANCE * move, said
        assert (each["average"] - alone["average"]).norm() < TOLERANCE * move, said
        assert each["rate"] == pytest.approx(alone["rate"]), said
        assert min(each["sizes"]) > 1, said
    assert sum(joined[0]["sizes"]) < 0.85 * sum(alone["sizes"]), said
    assert "[inexact-split]" not in log, said


@pytest.mark.in_ci("1")
@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=[pytest.mark.exhaustive] * (n >= IN_CI)) for n in range(51)]
)
def test_a_generated_script_ends_with_the_weights_of_one_machine(seed, machines, monkeypatch):  # noqa: F811
    assert_one_training(script_of(seed), machines, monkeypatch)


@pytest.mark.in_ci("script0", "script4", "script5", "script8", "script9", "script10")
@pytest.mark.parametrize(
    "script",
    [
        Script("plain", "batch sampler", "mask", "plateau", "early stop", difference="precision"),
        Script("Accelerate", "in order", "sum", "batches", window=2),
        Script("plain", "in order", "mask", "samples"),
        Script("accumulating", "in order", "two divisors", "plateau", window=2, reads_early=True),
        Script("Lightning", "in order", "class weights"),
        Script("plain", "global seed", "mean", "steps", skip="out of memory", figure="hits"),
        Script("plain", "global seed", "mean", "steps", skip="NaN", is_late=True),
        Script("plain", "in order", "an optional term"),
        Script("plain", "shuffled", "einsum", figure="hits", is_late=True),
        Script("Accelerate", "shuffled", "mean", "samples", window=2, figure="by the dataset"),
        Script("Trainer", "shuffled", "einsum"),
        Script("Lightning", "in order", "mask", window=2, figure="hits"),
        Script("Trainer", "in order", "mean", figure="hits", is_late=True),
    ],
)
def test_a_chosen_script_ends_with_the_weights_of_one_machine(script, machines, monkeypatch):  # noqa: F811
    assert_one_training(script, machines, monkeypatch)


@pytest.mark.in_ci("autograd.grad-sum-2", "torch.func-mask-1")
@pytest.mark.parametrize(
    ("gradients", "loss", "window"),
    [
        ("autograd.grad", "sum", 2),
        ("autograd.grad", "two divisors", 1),
        ("torch.func", "mask", 1),
        ("torch.func", "sum", 2),
        ("an attack", "mean", 1),
    ],
)
def test_other_ways_to_compute_gradients_are_split(gradients, loss, window, machines, monkeypatch):  # noqa: F811
    script = Script(loss=loss, window=window, extra="clip", gradients=gradients, change="a comment")
    assert_one_training(script, machines, monkeypatch)


def distances_to_one_machine(command, *names) -> list[float]:
    """Runs the plain script, and returns how far each machine's weights are from its weights."""
    subprocess.run([*command, "alone"], check=True, capture_output=True)
    alone = torch.load("alone.pt")
    move = (alone["last"] - alone["first"]).norm()
    return [float((torch.load(f"{n}.pt")["last"] - alone["last"]).norm() / move) for n in names]


def logs_of(*started) -> list[str]:
    return [" ".join(each.communicate(timeout=200)[1].split()) for each in started]


@pytest.mark.in_ci("surgery---machines 2", "per sample-")
@pytest.mark.parametrize("options", ["", "--machines 2"])
@pytest.mark.parametrize("gradients", NOT_ADDITIVE)
def test_one_machine_trains_if_parts_would_not_add_up(gradients, options, machines, monkeypatch):  # noqa: F811
    command = *forked.script(), "train.py"
    script = Script(gradients=gradients)
    started = start_both(script, machines, monkeypatch, command, first_options=options)
    logs = logs_of(*started)
    assert [each.returncode for each in started] == [0, 0], logs
    assert all(NOT_ADDITIVE[gradients] in log for log in logs), logs
    assert distances_to_one_machine(command, "machine-0", "machine-1") == [0, 0], logs


@pytest.mark.in_ci("a module-", "a variable---machines 2")
@pytest.mark.parametrize("options", ["", "--machines 2"])
@pytest.mark.parametrize("change", [change for change, reason in CHANGES.items() if reason])
def test_a_machine_that_trains_otherwise_is_refused(change, options, machines, monkeypatch):  # noqa: F811
    command = *forked.script(), "train.py"
    script = Script(
        loader="in order" if options else "shuffled", change=change, is_late=not options
    )
    started = start_both(script, machines, monkeypatch, command, first_options=options)
    logs = logs_of(*started)
    assert [each.returncode for each in started] == [0, 1], logs
    assert CHANGES[change] in logs[1], logs
    assert distances_to_one_machine(command, "machine-0") == [0], logs


@pytest.mark.in_ci("with the optimizer", "weights only")
@pytest.mark.parametrize("checkpoint", CHECKPOINTS)
def test_a_run_that_is_interrupted_in_its_second_phase_continues(checkpoint, machines, monkeypatch):  # noqa: F811
    command = *forked.script(), "train.py"
    script = Script("phases", "in order", checkpoint=checkpoint)
    logs = logs_of(*start_both(script, machines, monkeypatch, command))
    assert "storing the run's state" in logs[0], logs
    for ready in Path().glob("*.ready"):
        ready.unlink()
    started = start_both(script, machines, monkeypatch, command, first_options="--continue")
    logs = logs_of(*started)
    assert [each.returncode for each in started] == [0, 0], logs
    if checkpoint == "weights only":  # One machine, too, resumes without the momentum.
        assert "without its optimizer's state, so a new experiment starts" in logs[0], logs
        subprocess.run([*command, "alone"], check=False, capture_output=True)
    else:
        assert "the run's stored state is at step" in logs[0], logs
        Path("alone.stopped").touch()
    assert max(distances_to_one_machine(command, "machine-0", "machine-1")) < TOLERANCE, logs


@pytest.mark.exhaustive
def test_an_optional_term_is_exact_also_if_the_loss_is_tested_first(machines, monkeypatch):  # noqa: F811
    script = Script("plain", "in order", "an optional term", skip="NaN")
    assert_one_training(script, machines, monkeypatch)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "script",
    [
        Script("ranks", "in order", "two divisors", "plateau", reads_early=True),
        pytest.param(Script("ranks", "in order", "mask"), marks=pytest.mark.exhaustive),
    ],
)
def test_machines_with_two_ranks_end_with_the_weights_of_one(script, machines, monkeypatch):  # noqa: F811
    assert_one_training(script, machines, monkeypatch, ranks=2)
