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
from tests.script.generated import Script, script_of
from tests.transport.listener.forwarder import Forwarder
from thinwire.cli.invite import invitation_in

pytestmark = pytest.mark.network
IN_CI = 4
LIBRARIES = {"Accelerate": "accelerate", "Trainer": "transformers", "Lightning": "lightning"}
TOLERANCE = 0.01
"""Of the whole move of the weights."""


def start_both(script: Script, machines, monkeypatch, command, sync="gradients"):  # noqa: F811
    pytest.importorskip("grpc")
    pytest.importorskip(LIBRARIES.get(script.loop, "torch"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(Path("cache").resolve()))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    Path("train.py").write_text(script.source)
    port = free_port()
    options = f"--listen 127.0.0.1:{port} --join run --sync {sync} --speed 1"
    first = machines.start(options, *command, "machine-0")
    line_with("this is machine", first.stderr)
    monkeypatch.setenv("THINWIRE_JOIN", invitation_in(Path("run")).text)
    options = "--speed 1"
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


def assert_one_training(script: Script, machines, monkeypatch, ranks=1, may_differ=True):  # noqa: F811
    command = *forked.script(script.loop in LIBRARIES, ranks), "train.py"
    first, second = start_both(script, machines, monkeypatch, command)
    printed, log = first.communicate(timeout=200)
    log = " ".join(log.split())
    if may_differ and any(reason in log for reason in script.true_reasons):
        return
    said = script, log, second.communicate(timeout=200)[1]
    assert (first.returncode, second.returncode) == (0, 0), said
    plain = subprocess.run([*command, "alone"], check=True, capture_output=True, text=True)
    has_dropped = "so the others drop it" in log
    assert not has_dropped or script.skip == "out of memory", said
    assert "gradients of different batches" not in log, said
    assert not re.search(r"(?<![-\w])rounds?\b(?! trip)", log), said
    if ranks == 1 and not (has_dropped or "counts or measures a batch" in log):
        expected = pytest.approx(figures_in(plain.stdout), rel=TOLERANCE, nan_ok=True)
        assert figures_in(printed) == expected, said
    alone, *joined = (torch.load(f"{name}.pt") for name in ("alone", "machine-0", "machine-1"))
    move = (alone["last"] - alone["first"]).norm()
    assert joined[0]["last"].equal(joined[1]["last"]), said
    if (ranks == 1 or script.schedule == "plateau") and not has_dropped:
        assert joined[0]["loss"] == pytest.approx(joined[1]["loss"], rel=1e-5, nan_ok=True), said
    for each in joined:
        assert (each["last"] - alone["last"]).norm() < TOLERANCE * move, said
        assert (each["average"] - alone["average"]).norm() < TOLERANCE * move, said
        assert each["rate"] == pytest.approx(alone["rate"]), said
        assert min(each["sizes"]) > 1, said
    if script.extra == "cache":
        assert "the loss does not shrink with the batch" in log, said
    else:
        assert sum(joined[0]["sizes"]) < 0.85 * sum(alone["sizes"]), said
        assert ("[inexact-split]" in log) == (script.figure != "mean"), said


@pytest.mark.in_ci("1")
@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=[pytest.mark.exhaustive] * (n >= IN_CI)) for n in range(51)]
)
def test_a_generated_script_ends_with_the_weights_of_one_machine(seed, machines, monkeypatch):  # noqa: F811
    assert_one_training(script_of(seed), machines, monkeypatch)


@pytest.mark.in_ci("script0", "script2", "script4", "script5")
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
    ],
)
def test_a_chosen_script_ends_with_the_weights_of_one_machine(script, machines, monkeypatch):  # noqa: F811
    assert_one_training(script, machines, monkeypatch)


@pytest.mark.exhaustive
def test_an_optional_term_is_exact_also_if_the_loss_is_tested_first(machines, monkeypatch):  # noqa: F811
    script = Script("plain", "in order", "an optional term", skip="NaN")
    assert_one_training(script, machines, monkeypatch, may_differ=False)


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


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "script",
    [
        Script("plain", "shuffled", "mask", "plateau", "early stop"),
        *(
            pytest.param(each, marks=pytest.mark.exhaustive)
            for each in (
                Script("Accelerate", "in order", "mean", "plateau", window=2, reads_early=True),
                Script("accumulating", "workers", "sum", "plateau", window=2),
                Script("Lightning", "in order", "mean", "plateau"),
            )
        ),
    ],
)
def test_machines_with_local_steps_decide_alike_by_their_loss(script, machines, monkeypatch):  # noqa: F811
    started = start_both(script, machines, monkeypatch, [*forked.script(), "train.py"], "updates")
    logs = [" ".join(each.communicate(timeout=200)[1].split()) for each in started]
    assert [each.returncode for each in started] == [0, 0], logs
    first, second = (torch.load(f"machine-{n}.pt") for n in range(2))
    assert "the script decides by its training loss" in logs[0], "\n".join(logs)
    assert "[machines-differ]" not in logs[0] + logs[1]
    assert first["loss"] == pytest.approx(second["loss"], rel=1e-5), logs
    assert first["rate"] == second["rate"], logs
    assert first["last"].equal(second["last"]), logs
