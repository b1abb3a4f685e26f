"""`thinwire run --join` and `--listen`, around commands that do not train."""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.ports import free_port
from tests.waiting import until
from thinwire.base.encryption import make_key_file
from thinwire.errors import ConfigError
from thinwire.port import open_place
from thinwire_cli import main
from thinwire_cli.join import roster, slurm
from thinwire_cli.join.options import Joining, check, joining_of

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="looks at processes in /proc")
QUICK = (
    "import sys; sys.modules['torch'] = None; from thinwire_cli import main; "
    "from thinwire_cli.join import roster; roster.BEAT, roster.DEAD = 0.1, 20; main()"
)
"""The command with quick heartbeats, where an import of torch fails."""
SLURM = {
    "SLURM_NODEID": "1", "SLURM_PROCID": "1", "SLURM_NNODES": "3", "SLURM_NTASKS": "3",
    "SLURM_NODELIST": "n[0-2]", "SLURMD_NODENAME": "n1", "SLURM_JOB_ID": "7", "PMI_SIZE": "3",
}  # fmt: skip


class Machines(ExitStack):
    """Starts `thinwire run`, and kills what is left of it in the end."""

    def start(self, options: str, *command: str) -> subprocess.Popen[str]:
        words = [sys.executable, "-c", QUICK, "run", *shlex.split(options), *command]
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        started = subprocess.Popen(words, text=True, start_new_session=True, **pipes)
        self.callback(self.enter_context(started).kill)
        return started


@pytest.fixture(autouse=True)
def machines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machines]:
    monkeypatch.chdir(tmp_path)
    for name, seconds in (("BEAT", 0.1), ("DEAD", 20), ("PATIENCE", 0.3)):
        monkeypatch.setattr(roster, name, seconds)
    make_key_file(Path("key"))
    with Machines() as machines:
        yield machines


def roster_of(machine: int, N: int = 2, key: str | None = None, at: str = "run") -> roster.Roster:
    made = roster.Roster(open_place(at, key=key), Joining(at, None, machine, N, False))
    made.open()
    return made


@pytest.mark.slow
def test_the_printed_command_joins_and_the_listener_serves_until_it_ends(
    machines: Machines,
) -> None:
    pytest.importorskip("grpc")
    port, script = free_port(), 'echo "$THINWIRE_MACHINE/$THINWIRE_MACHINES $THINWIRE_RUN"; cat'
    options = f"--listen 127.0.0.1:{port} --key key --machine 0/2 --own-data --H 4"
    first = machines.start(options, "sh", "-c", script)
    printed = next(line for line in first.stderr if line.startswith("  thinwire run"))
    second = machines.start(printed.removeprefix("  thinwire run"))
    folder, told = f"thinwire-run-{port}", [each.stdout.readline() for each in (first, second)]
    seed = json.loads(open_place(folder, key="key").get("machines/run"))["seed"]
    for machine, line in enumerate(told):
        assert (line[:3], json.loads(line[3:])["arguments"]) == (f"{machine}/2", {"H": 4})
        assert json.loads(line[3:])["join"] == {
            "where": f"thinwire://127.0.0.1:{port}", "machine": machine, "machines": 2,
            "seed": seed, "own_data": True,
        }  # fmt: skip
    Path(folder, "run.json").touch()
    first.stdin.close()
    assert "stays open for machines [1]" in first.stderr.readline()
    with pytest.raises(ConfigError, match="through a listener"):
        machines.enter_context(roster_of(0, key="key", at=folder).entered())
    second.stdin.close()
    assert (second.wait(30), first.wait(30)) == (0, 0)
    assert sorted(os.listdir(f"{folder}/machines/ended")) == ["0", "1"]
    again = machines.start(options, "true")
    (line,) = again.stderr
    assert (again.wait(30), "has ended" in line) == (2, True)


def test_each_signal_reaches_the_command_once_and_ends_no_run(machines: Machines) -> None:
    script = (
        "import signal as s\ns.pthread_sigmask(s.SIG_BLOCK, (2, 15)); print()\n"
        "for _ in range(3): print(int(s.sigwait((2, 15))))"
    )
    run = machines.start("--join run --machine 0/1", sys.executable, "-ISuc", script)
    run.stdout.readline()
    Path("run/run.json").touch()
    for send, number in ((os.killpg, 2), (os.kill, 15), (os.kill, 2)):
        send(run.pid, number)
        assert run.stdout.readline() == f"{number}\n"
    assert run.wait(30) == 0
    assert not Path("run/machines/ended").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "code"), [("sh -c 'exit 7'", 7), ("sh -c 'kill $$'", -15), ("./missing.py", 2)]
)
def test_the_exit_code_is_the_commands(machines: Machines, command: str, code: int) -> None:
    run = machines.start(f"--join run --machine 0/1 {command}")
    assert run.wait(30) == code
    assert ("write `python ./missing.py`" in run.stderr.read()) == (code == 2)


@pytest.mark.slow
@pytest.mark.parametrize("kill", ["kill", "killpg"])
def test_no_rank_outlives_a_killed_parent_and_its_number_is_free_again(
    machines: Machines, kill: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = "setsid sh -c 'echo $$; exec sleep 60' & wait"
    run = machines.start("--join run --machine 1/2", "sh", "-c", script)
    rank = Path("/proc", str(int(run.stdout.readline())))
    with pytest.raises(ConfigError, match=r"machine 1 .* is running already"):
        machines.enter_context(roster_of(1).entered())
    assert rank.exists()
    getattr(os, kill)(run.pid, signal.SIGKILL)
    until(lambda: not rank.exists())
    run.wait()
    monkeypatch.setattr(roster, "DEAD", 0.2)
    with roster_of(1).entered():
        monkeypatch.setattr(roster, "DEAD", 20)
        assert roster_of(0).others() == [1]
    assert roster_of(0).others() == []


def test_of_several_that_start_with_one_number_one_gets_it(machines: Machines) -> None:
    entries = [roster_of(0).entered() for _ in range(4)]
    with ThreadPoolExecutor(4) as threads:
        tries = [threads.submit(machines.enter_context, entry) for entry in entries]
    assert sum(each.exception() is None for each in tries) == 1


def test_a_run_has_ended_only_if_it_has_trained_and_no_machine_is_alive() -> None:
    roster_of(0).mark_ended()
    with roster_of(1).entered():
        Path("run/run.json").touch()
        roster_of(0).mark_ended()
        with roster_of(0).entered():
            pass
    with pytest.raises(ConfigError, match="has ended"), roster_of(0).entered():
        pass


def test_a_machine_that_does_not_fit_changes_nothing() -> None:
    roster_of(0, key="key")
    make_key_file(Path("other"))
    open_place("bucket").create("run.json", b"{}")
    before = sorted(Path().rglob("*"))
    for wrong, why in (
        ({"key": "other"}, "another key than other"),
        ({}, "give the run's --key"),
        ({"key": "key", "N": 3}, "has 2 machines"),
        ({"at": "bucket"}, "did not begin with --join"),
        ({"at": "key/run"}, "Not a directory"),
    ):
        with pytest.raises(ConfigError, match=why):
            roster_of(1, **wrong)
    assert sorted(Path().rglob("*")) == before


def test_a_port_that_cannot_be_reached_is_waited_for(caplog: pytest.LogCaptureFixture) -> None:
    pytest.importorskip("grpc")
    with pytest.raises(ConfigError, match=r"cannot be reached \(.*Connection refused"):
        roster_of(1, key="key", at=f"thinwire://127.0.0.1:{free_port()}")
    assert caplog.text.count("waiting up to 0.3 s") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("typed", "why"),
    [
        ("--machine 0/2", "give --join"),
        ("--own-data", "give --join"),
        ("--join run", "--machine is missing"),
        ("--join run --machine 2/2", "counted from 0"),
        ("--join memory://run --machine 0/2", "one process only"),
        ("--join 127.0.0.1:70000 --machine 0/2", "from 1 to 65535"),
        ("--listen 127.0.0.1:7077 --machine 0/2", "needs --key"),
        ("--listen 127.0.0.1:7077 --join 127.0.0.1:7077 --machine 0/2", "only to name a folder"),
        ("--join run --machine 0/2 --ranks-per-worker 2", "--ranks-per-worker does not go"),
        ("--join run --machine 0/2 --set fragments=2", "--set fragments does not go"),
        ("--join run --machine 0/2 torchrun --nnodes=1:4", "--nnodes=1:4: "),
        ("--join run --machine 0/2 accelerate launch --num_machines 2", "--num_machines 2: "),
        ("--join run srun python", "srun --ntasks-per-node 1 thinwire run"),
    ],
)
def test_wrong_options_get_one_line(
    typed: str, why: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["run", *typed.split(), "train.py"])
    (line,) = capsys.readouterr().err.splitlines()
    assert why in line
    assert os.listdir() == ["key"]


def test_slurm_numbers_the_machines_and_the_command_sees_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, value in SLURM.items():
        monkeypatch.setenv(name, value)
    command = ["torchrun", "--nnodes", "1", "graphs.py", "--nnodes", "500"]
    joining = joining_of(None, "n0:7077", None, False, command)
    check(joining, command, {"key": "key", "settings": {}})
    assert joining == Joining("thinwire://n0:7077", None, 1, 3, False)
    assert slurm.alone(SLURM) == {
        "SLURM_NODEID": "0", "SLURM_NNODES": "1", "SLURM_NODELIST": "n1", "SLURMD_NODENAME": "n1",
        "SLURM_JOB_ID": "7",
    }  # fmt: skip
    with pytest.raises(ConfigError, match="24 tasks for 3 machines"):
        slurm.machine_of({**SLURM, "SLURM_NTASKS": "24"})
