"""Real launchers around a real script, while machines are preempted, fail and lose their disks.

tests/integration/simulator has more faults, and far more random stories.
"""

import json
import os
import signal
import sys
import time

import pytest

from bench.rented import SCRIPT, Run, play, within

pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.network,
    pytest.mark.skipif(sys.platform != "linux", reason="signals"),
]
LONG = "--epochs", 100


def soon(holds, seconds: float = 120) -> None:
    assert within(seconds, holds)


def trains_on(machine, steps: int = 24) -> None:
    """Fails unless it takes these steps sooner than a silent machine is given up."""
    before = machine.step
    soon(lambda: machine.step > before + steps, 40)


def test_a_run_outlives_its_listener_is_watched_and_is_stopped(tmp_path) -> None:
    pytest.importorskip("grpc")
    with Run(tmp_path, 2, port=True) as run:
        first, second = (run.machine(m, *LONG).start() for m in (0, 1))
        soon(lambda: second.step > 48)
        first.signal(signal.SIGKILL, empties=True)
        soon(lambda: "stores it again" in second.log)
        trains_on(second)
        soon(lambda: first.step > 16)
        assert "continues the run" in first.log
        assert "command has changed" not in first.log
        status = json.loads(run.ask("status", "--json").stdout)
        assert (status["state"], status["steps"]) == ("training", 24000)
        assert [0 < machine["loss"] < 2.2 for machine in status["machines"]] == [True] * 2
        assert run.ask("export", tmp_path / "model").returncode == 0
        assert run.ask("stop").returncode == 0
        soon(lambda: first.has_ended and second.has_ended)
        assert (first.codes, second.codes) == ([-9, 0], [0])
        assert [m.printed("saved")[0][1] for m in (first, second)] == ["1"] * 2
        assert saved_model(first) == saved_model(second) == run.stored_model()


def saved_model(machine) -> str:
    import hashlib

    import torch

    model = torch.load(machine.disk / "checkpoint.pt", weights_only=False)["model"]
    return hashlib.sha256(b"".join(t.numpy().tobytes() for t in model.values())).hexdigest()[:16]


@pytest.mark.parametrize("options", [("--H", "8"), ("--H", "8", "--set", "late=4")])
def test_a_machine_with_two_ranks_saves_while_it_waits_for_a_listener(tmp_path, options) -> None:
    with Run(tmp_path, 2, True, options) as run:
        (script := tmp_path / "ddp.py").write_text(
            SCRIPT.read_text().replace(
                "optimizer, step, done =",
                "torch.distributed.init_process_group('gloo')\n"
                "model = nn.parallel.DistributedDataParallel(model)\noptimizer, step, done =",
            ).replace("checkpoint.part", "checkpoint.part\" + os.environ['RANK'] + \"")
        )  # fmt: skip
        torchrun = f"{sys.executable} -m torch.distributed.run --standalone --nproc-per-node 2"
        line = f"{torchrun} {script} --epochs 100; echo done"
        first = run.machine(0, *LONG).start()
        second = run.machine(1, command=["sh", "-c", line]).start(loops=False)
        soon(lambda: first.step > 24)
        first.signal(signal.SIGSTOP)
        time.sleep(3)
        second.signal(signal.SIGTERM, group=False)
        soon(lambda: len(second.printed("saved")) == 2, 10)
        assert [words[1] for words in second.printed("saved")] == ["1", "1"]
        soon(lambda: second.has_ended, 20)
        assert second.codes != [0]


def test_a_signal_to_the_script_alone_is_no_finish(tmp_path) -> None:
    with Run(tmp_path, 2, port=False) as run:
        first, second = (run.machine(m, *LONG).start(loops=False) for m in (0, 1))
        soon(lambda: second.step > 24)
        options = open(f"/proc/{first.process.pid}/task/{first.process.pid}/children")  # noqa: SIM115
        with (
            options,
            open(f"/proc/{(keeper := int(options.read()))}/task/{keeper}/children") as own,
        ):
            os.kill(int(own.read().split()[0]), signal.SIGTERM)
        soon(lambda: first.has_ended)
        trains_on(second)
        assert first.codes == [143]
        assert "machine 0 was stopped at step" in second.log
        assert "50 % of each epoch's data is left out" in second.log


IN_ORDER = """
import time, torch
torch.manual_seed(0)
optimizer = torch.optim.SGD((model := torch.nn.Linear(1, 1)).parameters(), 0.01)
loader = torch.utils.data.DataLoader(range(200), 2)
for epoch in range(2):
    for rows in loader:
        model(rows[:, None] / 200).mean().backward()
        optimizer.step()
        print("rows", *rows.tolist(), flush=True)
        time.sleep(0.1)
"""


def test_the_part_of_a_machine_that_stays_away_trains_in_the_next_epoch(tmp_path) -> None:
    with Run(tmp_path, 2, port=False) as run:
        command = [sys.executable, "-c", IN_ORDER]
        first, second = (run.machine(m, command=command).start() for m in (0, 1))
        soon(lambda: second.printed("rows")[10:])
        second.signal(signal.SIGTERM, away=None)
        soon(lambda: first.has_ended)
        assert sorted(int(n) for rows in first.printed("rows") for n in rows) == [*range(200)]
        assert "Machines that were away have left out 4" in first.log


def test_a_signal_ends_the_wait_for_the_other_machines_with_one_line(tmp_path) -> None:
    with Run(tmp_path, 2, port=False) as run:
        machine = run.machine(0).start(loops=False)
        soon(lambda: "waits for machines [1] to start" in machine.log)
        machine.signal(signal.SIGTERM, group=False)
        soon(lambda: machine.has_ended, 10)
        assert "was told to stop" in machine.log
        assert "Traceback" not in machine.log


def test_only_a_changed_command_from_step_0_is_warned(tmp_path) -> None:
    with Run(tmp_path, 1, port=False) as run:
        for rate, resumes, warnings in ((1, 0, 0), (1, 0, 0), (2, 1, 0), (3, 0, 1)):
            if not resumes:
                (tmp_path / "disk0/checkpoint.pt").unlink(missing_ok=True)
            machine = run.machine(0, *LONG, "--lr", rate / 1000).start(loops=False)
            soon(lambda machine=machine: machine.step > 16)
            machine.signal(signal.SIGTERM)
            soon(lambda machine=machine: machine.has_ended)
            assert machine.log.count("its command has changed") == warnings


@pytest.mark.parametrize("seed", range(10))
def test_a_story_ends_with_one_model_near_the_calm_loss(tmp_path, seed: int) -> None:
    assert not play(seed, tmp_path).fault
