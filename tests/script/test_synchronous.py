"""Synchronous steps of real machines, beside the plain script; the simulator has the faults."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tests.cli.test_run_join import kill_group, line_with, machines  # noqa: F401
from tests.helpers import forked
from tests.helpers.ports import free_port
from tests.script.test_come_and_go import thinwire
from thinwire.cli.invite import invitation_in

pytestmark = pytest.mark.network
SCRIPT = Path(__file__).with_name("synchronous_script.py")
SYNCHRONOUS = "the machines take synchronous steps"


class Run:
    """Machines with one style of the script."""

    def __init__(self, machines, monkeypatch):  # noqa: F811
        self.machines = machines
        self.monkeypatch = monkeypatch
        self.port = free_port()
        self.style = "plain"
        self.steps = 40
        Path("train.py").write_text(SCRIPT.read_text())

    def command(self, out):
        has_trainer = self.style in ("accelerate", "lightning")
        python = forked.script(has_trainer, 2 if "ranks" in self.style else 1)
        return [*python, "train.py", self.style, out, str(self.steps)]

    def listen(self, options=""):
        self.monkeypatch.delenv("THINWIRE_JOIN", raising=False)
        place = f"--listen 127.0.0.1:{self.port} --join run"
        first = self.machines.start(f"{place} {options}", *self.command("machine-0"))
        line_with("this is machine", first.stderr)
        self.monkeypatch.setenv("THINWIRE_JOIN", invitation_in(Path("run")).text)
        return first

    def join(self, options="", machine=1):
        return self.machines.start(options, *self.command(f"machine-{machine}"))

    def together(self, first="", second=""):
        self.monkeypatch.setenv("MEET", "2")
        return ended(self.listen(first), self.join(second))

    def distance(self, *numbers):
        """Returns how far the machines' one model is from the plain script's, in its moves."""
        self.monkeypatch.delenv("MEET", raising=False)
        subprocess.run(self.command("alone"), check=True, capture_output=True)
        alone = torch.load("alone.pt")
        saved = [flat(torch.load(f"machine-{number}.pt")["last"]) for number in numbers]
        assert all(each.equal(saved[0]) for each in saved)
        last = flat(alone["last"])
        return (saved[0] - last).norm() / (last - flat(alone["first"])).norm()


def flat(state):
    return torch.cat([each.flatten() for each in state.values() if each.is_floating_point()])


def ended(*started):
    outputs, logs = zip(*(each.communicate(timeout=200) for each in started), strict=True)
    assert [each.returncode for each in started] == [0] * len(started), logs
    return outputs, logs


def samples_in(output):
    return sum(map(int, re.findall(r"computed (\d+)", output)))


def warnings_in(logs):
    # A step of this script is too short to gain by, and a busy host's port may close early.
    found = re.findall(r"^thinwire.*\[([a-z-]+)\]$", "\n".join(logs), re.MULTILINE)
    return set(found) - {"slow-rounds", "unreachable"}


@pytest.fixture
def run(machines, monkeypatch):  # noqa: F811
    pytest.importorskip("grpc")
    monkeypatch.setenv("XDG_CACHE_HOME", str(Path("cache").resolve()))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    return Run(machines, monkeypatch)


@pytest.mark.parametrize("style", ["by_hand", "ranks", "accelerate", "lightning"])
def test_two_machines_that_split_batches_take_the_steps_of_one(run, style) -> None:
    if style in ("accelerate", "lightning"):
        pytest.importorskip(style)
    run.style = style
    options = "--batch split --speed 1"
    outputs, logs = run.together(f"--sync gradients {options}", options)
    assert all(SYNCHRONOUS in log for log in logs), logs
    assert warnings_in(logs) == set(), logs
    # Each may have taken the whole first step, and times three more unless it has micro-batches.
    halves = 40 if style in ("accelerate", "lightning") else 43
    assert {samples_in(each) for each in outputs} <= {halves * 12, (halves + 1) * 12}
    assert run.distance(0, 1) < 0.02
    assert not {"steps", "rounds"} & {each.name for each in Path("run").iterdir()}


def test_buckets_are_sent_during_the_backward_pass(run) -> None:
    run.style = "wide"
    outputs, logs = run.together("--sync gradients --speed 1", "--speed 1")
    assert warnings_in(logs) == set(), logs
    assert [each.count("early: True") for each in outputs] == [2 * 39, 2 * 39]
    assert run.distance(0, 1) < 0.02


def test_a_slow_link_gets_low_rank_gradients_down_to_the_highest_minimum(run) -> None:
    run.style = "wide"
    run.steps = 16
    options = "--sync gradients --speed 1 --max-bandwidth 4mbit --min-bits"
    _, logs = run.together(f"{options} 0.25", f"{options} 1")
    assert all(re.search(r"Compression: .* at 1 bit", log) for log in logs), logs
    assert not any(re.search(r"0\.2?5.bit", log) for log in logs), logs
    assert warnings_in(logs) == set(), logs
    assert 0 < run.distance(0, 1) < 0.3


def test_a_slow_link_gets_the_bits_that_the_job_has_earned_and_the_user_sees_them(run) -> None:
    run.style = "wide"
    run.steps = 44
    options = "--sync gradients --speed 1 --max-bandwidth 5mbit"
    _, logs = run.together(f"{options} --log run.jsonl", options)
    widths = r"ompression: .*\d+ (steps )?at 4 bits.* \d+ at 1 bit"
    assert all(re.search(widths, log) for log in logs), logs
    assert re.search(widths, " ".join(thinwire("status", "run").split()))
    for source in ("run", "run.jsonl"):
        thinwire("report", source, "-o", "report.html")
        assert re.search(widths, Path("report.html").read_text())


@pytest.mark.in_ci("manual")
@pytest.mark.parametrize("style", ["lbfgs", "manual", "in_backward"])
def test_a_script_that_needs_local_steps_trains_on_one_machine(run, style) -> None:
    Path("train.py").write_text(SCRIPT.with_name("regression_script.py").read_text())
    run.style = style
    run.monkeypatch.setenv("MEET", "2")
    first, second = run.listen(), run.join()
    _, (log,) = ended(first)
    second.communicate(timeout=200)
    assert " ".join(log.split()).count("start a new run with --sync updates") == 1, log
    # Only a script with an optimizer of its own can pass through the steps, and save the model.
    assert Path("machine-1.pt").exists() == (style == "lbfgs")
    assert run.distance(*range(1 + (style == "lbfgs"))) == 0


def test_unequal_shares_are_weighted_and_a_drift_is_repaired(run) -> None:
    run.style = "drifts"
    # A busy host would make the link seem slow, and the run take fewer bits.
    options = "--min-bits 16 --speed"
    outputs, logs = run.together(f"--sync gradients {options} 3", f"{options} 1")
    assert "the weights of machines [1] differ from those of machine 0" in logs[0]
    assert samples_in(outputs[0]) > 2 * samples_in(outputs[1])
    assert run.distance(0, 1) < 0.02


def test_one_machine_trains_if_the_weights_keep_drifting(run) -> None:
    run.style = "keeps_drifting"
    outputs, logs = run.together("--sync gradients --speed 1", "--speed 1")
    assert all("keep moving apart by more than rounding" in " ".join(log.split()) for log in logs)
    assert outputs[0].count("computed 12") <= 6
    assert run.distance(0) < 0.05


def test_a_gradient_that_the_script_only_looks_at_changes_nothing(run) -> None:
    run.style = "logs_a_norm"
    run.steps = 12
    _, logs = run.together("--sync gradients --speed 1", "--speed 1")
    assert warnings_in(logs) == set(), logs
    assert run.distance(0, 1) < 0.02


def test_a_script_that_ends_before_the_step_of_the_run_fails(run) -> None:
    run.steps = 250
    Path("held").touch()
    first = run.listen("--sync gradients")
    for _ in range(8):
        line_with("computed 24", first.stdout)
    first.terminate()
    assert "storing the run's state" in first.communicate(timeout=200)[1]
    Path("short").touch()
    first = run.listen("--continue --sync gradients")
    assert "lacks steps of the run" in " ".join(first.communicate(timeout=200)[1].split())
    assert first.returncode == 1
    assert not Path("machine-0.pt").exists()


def test_running_statistics_are_equal_on_all_machines(run) -> None:
    run.style = "statistics"
    _, logs = run.together("--sync gradients")
    assert "local steps" not in logs[0]
    assert run.distance(0, 1) < 0.3  # Each machine normalizes its own samples.


def test_a_run_takes_a_newcomer_and_continues_after_a_stop(run) -> None:
    run.steps = 250
    Path("held").touch()
    first = run.listen("--sync gradients")
    line_with("computed 24", first.stdout)
    second = run.join()
    line_with("computed 12", first.stdout)
    assert "round 0" not in thinwire("status", "run")
    assert "the run is stopped" in thinwire("stop")
    ended(first, second)
    assert re.search(r"after \d+ steps", thinwire("export", "run", "out"))
    Path("held").unlink()
    _, (log,) = ended(run.listen("--continue --sync gradients"))
    assert "the run's stored state is at step" in log
    assert run.distance(0) < 0.02


@pytest.mark.in_ci("--sync gradients --machines 2")
@pytest.mark.parametrize("options", ["--sync gradients", "--sync gradients --machines 2"])
def test_a_checkpoint_of_another_run_is_refused_unless_the_run_begins_from_it(run, options) -> None:
    run.style = "resumes"
    ended(run.listen("--sync gradients"))
    shutil.rmtree("run")
    Path("machine-0.state").rename("machine-1.state")
    run.monkeypatch.setenv("MEET", "2")
    first = run.listen(options)
    second = run.join()
    assert "a checkpoint of another run" in second.communicate(timeout=200)[1]
    assert second.returncode == 1
    (output,), _ = ended(first)
    assert samples_in(output) == 40 * 24
    assert run.distance(0) == 0
    shutil.rmtree("run")
    Path("machine-1.ready").unlink()
    shutil.copy("machine-1.state", "machine-0.state")
    _, logs = run.together(options)
    assert all(SYNCHRONOUS in log for log in logs), logs


@pytest.mark.parametrize("ahead", [12, pytest.param(100, marks=pytest.mark.exhaustive)])
def test_optimizers_that_take_turns_take_a_newcomer(run, ahead) -> None:
    """Half of a batch takes as long as a whole one, so the run must pause for one far behind."""
    run.style = "in_turns"
    run.steps = 250 + 3 * ahead
    Path("held").touch()
    first = run.listen("--sync gradients --speed 1")
    for _ in range(ahead):
        line_with("computed 24", first.stdout)
    second = run.join("--speed 1")
    line_with("computed 12", first.stdout)
    Path("held").unlink()
    _, logs = ended(first, second)
    assert warnings_in(logs) == set(), logs
    assert run.distance(0, 1) < 0.02


@pytest.mark.parametrize(
    ("style", "options", "reason"),
    [
        ("in_turns", "--sync updates", "SGD and SGD take turns on the same parameters"),
        ("wrapped_ranks", "", "this script sets up thinwire's rounds itself"),
        pytest.param("own_bucket", "", "by its own group=", marks=pytest.mark.exhaustive),
        pytest.param("copies", "", "If the optimizer holds copies", marks=pytest.mark.exhaustive),
    ],
)
def test_a_first_machine_trains_what_no_other_could_share(run, style, options, reason) -> None:
    run.style = style
    _, (log,) = ended(run.listen(options))
    assert " ".join(log.split()).count(reason) == 1, log
    assert "whole-steps" in warnings_in([log])
    assert run.distance(0) == 0


@pytest.mark.in_ci("own_rounds")
@pytest.mark.parametrize(
    ("style", "options"),
    [("own_rounds", ""), ("wrapped_ranks", ""), ("in_turns", "--sync updates"), ("copies", "")],
    ids=["own_rounds", "wrapped_ranks", "in_turns", "copies"],
)  # fmt: skip
def test_a_second_machine_stands_by_if_no_model_can_be_shared(run, style, options) -> None:
    run.style = style
    run.steps = 200
    Path("held").touch()
    first = run.listen(options)
    line_with("[whole-steps]", first.stderr)
    second = run.join()
    line_with("this machine stands by", second.stderr)
    Path("held").unlink()
    ended(first)
    assert "machine 0 has finished the training" in " ".join(
        second.communicate(timeout=200)[1].split()
    )
    assert not Path("machine-1.pt").exists()
    assert run.distance(0) == 0


@pytest.mark.exhaustive
def test_a_machine_that_stands_by_trains_once_the_first_is_gone(run) -> None:
    run.style = "own_rounds"
    run.steps = 200
    Path("held").touch()
    first = run.listen()
    line_with("[whole-steps]", first.stderr)
    second = run.join()
    line_with("this machine stands by", second.stderr)
    first.terminate()
    first.communicate(timeout=200)
    Path("held").unlink()
    ended(second)
    assert run.distance(1) == 0


def test_machines_that_start_together_print_the_first_loss_of_one(run) -> None:
    run.style = "prints"
    outputs, _ = run.together("--sync gradients --machines 2")
    run.monkeypatch.delenv("MEET")
    alone = subprocess.check_output(run.command("alone"), text=True)
    expected, *found = (float(re.search(r"loss (\S+)", each)[1]) for each in (alone, *outputs))
    assert [each.splitlines()[0] for each in outputs] == ["computed 24"] * 2
    assert found == [pytest.approx(expected, rel=1e-5)] * 2


def test_a_machine_that_has_missed_a_step_gets_the_state_of_the_others(run) -> None:
    run.style = "misses"
    _, logs = run.together("--sync gradients --speed 1", "--speed 1")
    for log in logs:
        assert re.findall(r"machine (\d) gets a new state, since it has missed", log) == [*"101"]
    assert run.distance(0, 1) < 0.1


def test_a_skip_amid_an_accumulation_leaves_one_model_and_one_rate(run) -> None:
    run.style = "fails_amid_accumulation"
    outputs, logs = run.together("--sync gradients --speed 1", "--speed 1")
    assert warnings_in(logs) == {"machines-differ"}, logs
    assert len({each.split()[-1] for each in outputs}) == 1
    assert run.distance(0, 1) < 0.1


@pytest.mark.exhaustive
def test_a_first_machine_with_fsdp1_trains_alone(run) -> None:
    run.style = "fsdp1_ranks"
    (output,), logs = ended(run.listen())
    assert samples_in(output) == 40 * 24
    assert "Use FSDP2" in logs[0]
    assert warnings_in(logs) == {"whole-steps"}


def test_the_first_machine_asks_for_local_steps_for_all(run) -> None:
    _, logs = run.together(first="--sync updates")
    for log in logs:
        assert "the machines take local steps, since the command has --sync updates" in log, log
        assert SYNCHRONOUS not in log
    assert run.distance(0, 1) < 1


def test_a_later_machine_cannot_turn_a_run_to_local_steps(run) -> None:
    run.monkeypatch.setenv("MEET", "2")
    first, second = run.listen(), run.join("--sync updates")
    assert "this run takes synchronous steps" in " ".join(
        second.communicate(timeout=200)[1].split()
    )
    assert second.returncode == 1
    ended(first)
    assert run.distance(0) == 0


NEEDS_THREE_BITS = """
from thinwire.sync.costs import admission
from thinwire.sync.costs.choice import Choice, Machines

def choose_for(newcomer, waits, can_rehearse):
    assert can_rehearse
    return Choice(Machines.ALL_AFTER_REHEARSAL if waits[3] else Machines.ALL, 3)
admission.choose_for = choose_for
"""


def test_a_machine_joins_once_the_first_has_rehearsed_its_width(run) -> None:
    run.steps = 250
    Path("train.py").write_text(NEEDS_THREE_BITS + SCRIPT.read_text())
    Path("held").touch()
    first = run.listen("--log run.jsonl")
    line_with("computed 24", first.stdout)
    second = run.join()
    line_with("rehearsing compression on this machine", first.stderr)
    assert "tolerates 4" not in line_with("the rehearsal ends", first.stderr)
    line_with("computed 12", first.stdout)
    Path("held").unlink()
    ended(first, second)
    assert 0 < run.distance(0, 1) < 0.05


CHOOSES_LOCAL_STEPS = """
import os
from thinwire.script.join_mode.stepping import run_kind
if os.path.exists("held"):
    run_kind.why_command_is_local = lambda: "an earlier release has chosen them"
"""


def test_a_stored_run_continues_with_the_steps_that_it_had(run) -> None:
    run.steps = 250
    Path("train.py").write_text(CHOOSES_LOCAL_STEPS + SCRIPT.read_text())
    Path("held").touch()
    first = run.listen()
    for _ in range(5):  # A run that is stopped within its first step has taken no kind of steps.
        line_with("computed 24", first.stdout)
    assert "the run is stopped" in thinwire("stop")
    ended(first)
    Path("held").unlink()
    _, (log,) = ended(run.listen())
    assert "local steps, since the run has taken local steps before" in " ".join(log.split()), log


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ("--listen 127.0.0.1:7077 --sync fast", "give --sync gradients, or --sync updates"),
        ("--listen 127.0.0.1:7077 --sync gradients --H 4", "are for local steps"),
        ("--join run --sync gradients", "needs a listener"),
        ("--sync gradients", "--sync is for join mode"),
    ],
)
def test_a_choice_that_cannot_work_is_refused_at_once(machines, options, says) -> None:  # noqa: F811
    refused = machines.start(options, "true")
    assert says in " ".join(refused.communicate(timeout=60)[1].split())
    assert refused.returncode == 2


DECLARED = """
from thinwire.script.join_mode.stepping import run_kind
run_kind.why_run_is_local = lambda *_: "the run has taken local steps before"
"""


def declare_local_steps(run) -> None:
    """Gives the run local steps without an option, as a stored run has them. So it may drop."""
    Path("train.py").write_text(DECLARED + SCRIPT.read_text())


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "style", ["subclass", "subclass_ranks", "subclass_ranks_break", "subclass_ranks_score"]
)
def test_local_steps_that_are_slower_than_one_machine_drop_a_machine(run, style) -> None:
    run.style = style
    ends_early = style.endswith(("break", "score"))
    steps = 200
    run.steps = 2 * steps if ends_early else steps
    Path("parts_are_slow").touch()
    declare_local_steps(run)
    outputs, logs = run.together()
    assert "missing-checkpoint" not in warnings_in(logs), logs
    assert all("Machine 0 trains on alone" in " ".join(log.split()) for log in logs), logs
    assert "this machine stands by" in logs[1]
    if not ends_early:
        assert "1 times the 4,800 of the loader" in " ".join(logs[0].split()), logs
    assert samples_in(outputs[0]) > 1.1 * 12 * steps
    first, second = (flat(torch.load(f"machine-{number}.pt")["last"]) for number in (0, 1))
    assert first.equal(second)


@pytest.mark.exhaustive
def test_a_dropped_machine_is_told_if_ranks_end_without_storing_their_model(run) -> None:
    run.style = "subclass_ranks_fail_to_meet"
    run.steps = 400
    Path("parts_are_slow").touch()
    declare_local_steps(run)
    run.monkeypatch.setenv("MEET", "2")
    trainer = run.listen()
    standby = run.join()
    _, log = standby.communicate(timeout=200)
    _, logs = ended(trainer)
    assert "missing-checkpoint" in warnings_in(logs), logs
    assert standby.returncode
    assert "Take the model that its script has saved" in " ".join(log.split()), log
    assert Path("machine-0.pt").exists()
    assert not Path("machine-1.pt").exists()
    command = [sys.executable, "-m", "thinwire.cli", "export", "run", "out"]
    export = subprocess.run(command, capture_output=True, text=True, check=False)
    assert "has not stored its model" in " ".join(export.stderr.split()), export.stderr
