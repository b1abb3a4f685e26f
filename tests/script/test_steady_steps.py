"""What steady synchronous steps leave out, and the evaluations that their machines share."""

import json
import re
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from tests.cli.test_run_join import machines  # noqa: F401
from tests.helpers import forked
from tests.script.test_synchronous import SCRIPT, ended, run  # noqa: F401
from thinwire.base.system import REAL
from thinwire.coordination.machine.channel import STOPPING, ClusterView, FolderChannel, Status
from thinwire.coordination.machine.polled import PolledChannel

EVALUATES = Path(__file__).with_name("evaluating_script.py")
WATCHES = """
import atexit, os, sys, threading
from torch.optim.optimizer import register_optimizer_step_post_hook

from thinwire.coordination.plans import timer

timer.MAX_DRIFT = timer.MAX_SPREAD = 1e9  # Steps this short are never steady on a busy host.
taken, events = [], []

def note(event, given):
    if 20 <= len(taken) < 36 and threading.current_thread() is threading.main_thread():
        is_ours = "held" not in str(given[:1])
        if is_ours and event.partition(".")[0] in ("open", "os", "_thread"):
            events.append((event, str(given[:1])))

for name in ("stat", "fstat", "pwrite"):
    def noted(*given, call=getattr(os, name), name=name, **named):
        note(f"os.{name}", given)
        return call(*given, **named)
    setattr(os, name, noted)
sys.addaudithook(note)
register_optimizer_step_post_hook(lambda *_: taken.append(1))
atexit.register(lambda: print("events:", events))
"""
COUNTS_CALLS = """
import atexit, statistics, sys
from torch.optim.optimizer import register_optimizer_step_post_hook

calls = [0]

def count(frame, event, _):
    calls[-1] += event in ("call", "c_call")

def step_ends(*_):
    calls.append(0)
    sys.setprofile(count if 140 <= len(calls) < 172 else None)

register_optimizer_step_post_hook(step_ends)
atexit.register(lambda: print("calls:", statistics.median(calls[139:171])))
"""
MAX_ADDED_CALLS = {"--batch split": 1450, "": 3000}
"""Calls of Python and built-in functions, in a step without a review or a meeting."""


def soon(condition):
    return REAL.wait(None, 20.0, condition) or condition()


def test_a_polled_channel_carries_both_ways_and_writes_its_last_status(tmp_path) -> None:
    launcher = FolderChannel(tmp_path)
    with closing(PolledChannel(tmp_path)) as script:
        script.start()
        script.report_soon(Status(step=3))
        launcher.publish(ClusterView({}, stop=True))
        assert soon(lambda: script.view().stop and launcher.status() is not None)
        assert launcher.status().step == 3
        script.mark(STOPPING)
        assert script.is_stopping()
        script.report_soon(Status(step=4))
    assert launcher.status().step == 4


@pytest.mark.network
def test_a_steady_step_touches_no_file_and_all_report_one_speed_up(run) -> None:  # noqa: F811
    Path("train.py").write_text(WATCHES + SCRIPT.read_text())
    outputs, logs = run.together("--machines 2 --sync gradients --speed 1", "--speed 1")
    assert [each.splitlines()[-1] for each in outputs] == ["events: []"] * 2
    (first,), (second,) = (re.findall(r"Training took .* times as fast .*", log) for log in logs)
    assert first == second


@pytest.mark.network
@pytest.mark.parametrize("way", MAX_ADDED_CALLS)
def test_a_steady_step_adds_few_calls_to_the_script(run, way) -> None:  # noqa: F811
    Path("train.py").write_text(COUNTS_CALLS + SCRIPT.read_text())
    run.steps = 180
    options = f"--speed 1 {way}"
    outputs, _ = run.together(f"--machines 2 --sync gradients {options}", options)
    run.monkeypatch.delenv("MEET")
    alone = subprocess.run(run.command("alone"), check=True, capture_output=True, text=True)
    *joined, plain = (float(each.rpartition("calls:")[2]) for each in (*outputs, alone.stdout))
    assert 0 < max(joined) - plain < MAX_ADDED_CALLS[way]


@pytest.mark.network
@pytest.mark.in_ci("dies")
@pytest.mark.parametrize("style", ["plain", "dies", "overrides", "batch_metrics"])
def test_a_trainer_shares_out_its_evaluations(run, style) -> None:  # noqa: F811
    """In the style `dies`, machine 1 does so amid the second of three evaluations."""
    pytest.importorskip("transformers")
    Path("train.py").write_text(EVALUATES.read_text())
    run.style = style
    run.python = forked.script(has_trainer=True)
    first = run.listen("--machines 2 --sync gradients --speed 1")
    second = run.join("--speed 1")
    (output,), (log,) = ended(first)
    second.communicate(timeout=200)
    batches, *metrics = json.loads(output.splitlines()[-1])
    expected = {"overrides": [37] * 3, "dies": [19, 29, 37]}.get(style, [19] * 3)
    assert batches == pytest.approx(expected, abs=1), log
    assert ("whole evaluations, since Own overrides compute_loss" in log) == (style == "overrides")
    # Without a learning rate, the model stays that of the plain script.
    alone = subprocess.run(run.command("alone"), check=True, capture_output=True, text=True)
    assert json.loads(alone.stdout.splitlines()[-1]) == [[37] * 3, *metrics]
