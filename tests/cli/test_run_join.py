"""`thinwire run --join` and `--listen`, around commands that do not train."""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.helpers.ports import free_port
from tests.helpers.waiting import until
from thinwire.base.encryption import make_key_file
from thinwire.cli import main
from thinwire.cli.join import registry, slurm
from thinwire.cli.join.heartbeat import Heartbeat
from thinwire.cli.join.options import JoinOptions, check, parse_join_options
from thinwire.cli.join.resize import settle_size
from thinwire.cli.script_options import ScriptOptions
from thinwire.errors import ConfigError
from thinwire.transport.listener import open_place
from thinwire.version import RELEASE

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="looks at processes in /proc")
QUICK = (
    "import sys; sys.modules['torch'] = None; from thinwire.cli import main; "
    "from thinwire.cli.join import registry; registry.HEARTBEAT_INTERVAL = 0.1; "
    "registry.TAKEOVER_TIMEOUT, registry.RESTORE_TIMEOUT = 20, 0.2; main()"
)
"""The command with quick records, where an import of torch fails."""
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
        self.enter_context(started)
        self.callback(kill_group, started.pid)
        return started


def kill_group(group: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(group, signal.SIGKILL)


@pytest.fixture(autouse=True)
def machines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machines]:
    monkeypatch.chdir(tmp_path)
    for name, seconds in (
        ("HEARTBEAT_INTERVAL", 0.1),
        ("TAKEOVER_TIMEOUT", 20),
        ("CONNECT_TIMEOUT", 0.3),
    ):
        monkeypatch.setattr(registry, name, seconds)
    make_key_file(Path("key"))
    with Machines() as machines:
        yield machines


def registry_of(
    machine: int, N: int = 2, key: str | None = None, at: str = "run"
) -> registry.Registry:
    made = registry.Registry(open_place(at, key=key), N)
    made.open(machine, None)
    return made


def heartbeats(key: str | None = None, at: str = "run", N: int = 2) -> dict[int, Heartbeat]:
    (reader := registry_of(0, N, key, at)).poll()
    return reader.heartbeats(60)


def line_with(words: str, stream) -> str:
    return next(line for line in stream if words in line)


@pytest.mark.slow
def test_the_printed_prefix_joins_and_the_listener_serves_until_the_run_ends(
    machines: Machines,
) -> None:
    pytest.importorskip("grpc")
    port, script = free_port(), 'echo "$THINWIRE_MACHINE/$THINWIRE_MACHINES $THINWIRE_RUN"; cat'
    options = f"--listen 127.0.0.1:{port} --key key --machine 0/2 --own-data --H 4"
    first = machines.start(options, "sh", "-c", script)
    printed = line_with("  thinwire run", first.stderr)
    assert "echo" not in printed
    second = machines.start(printed.removeprefix("  thinwire run"), "sh", "-c", script)
    folder, told = f"thinwire-run-{port}", [each.stdout.readline() for each in (first, second)]
    seed = json.loads(open_place(folder, key="key").get("machines/run"))["seed"]
    for machine, line in enumerate(told):
        assert (line[:3], json.loads(line[3:])["arguments"]) == (f"{machine}/2", {"H": 4})
        assert json.loads(line[3:])["join"].items() >= {
            "where": f"thinwire://127.0.0.1:{port}", "machine": machine, "machines": 2,
            "seed": seed, "own_data": True,
        }.items()  # fmt: skip
    Path(folder, "run.json").touch()
    first.stdin.close()
    assert "stays open for machines [1]" in first.stderr.readline()
    direct = machines.start(f"--join {folder} --key key --machine 0/2 true")
    assert ("through a listener" in direct.stderr.read(), direct.wait(30)) == (True, 2)
    second.stdin.close()
    assert (second.wait(30), first.wait(30)) == (0, 0)
    assert [heartbeat.state for heartbeat in heartbeats("key", folder).values()] == ["finished"] * 2
    again = machines.start(options, "false")
    (line,) = again.stderr
    assert (again.wait(30), "has ended" in line) == (0, True)


@pytest.mark.slow
def test_a_listener_whose_command_fails_exits_and_its_port_stays(machines: Machines) -> None:
    pytest.importorskip("grpc")
    at = f"127.0.0.1:{free_port()}"
    command = (
        sys.executable,
        "-c",
        "input(); import sys; raise OSError(sys.argv)",
        "--token=hf_abc123",
    )
    first = machines.start(f"--listen {at} --key key --machine 0/2", *command)
    second = machines.start(f"--join {at} --key key --machine 1/2", "sh", "-c", "echo; cat")
    second.stdout.readline()
    first.communicate("\n", 30)  # So nothing that stays behind holds its pipes.
    assert first.returncode == 1
    why = "machine 0 has failed before its first step: OSError: ['-c', '***'] (exit code 1)"
    assert why in line_with("machine 0", second.stderr)
    assert heartbeats("key", f"thinwire://{at}")[0].state == "failed"
    again = machines.start(f"--listen {at} --key key --machine 0/2", "sh", "-c", "echo; cat")
    assert again.stdout.readline() == "\n"
    heartbeat = heartbeats("key", f"thinwire://{at}")[0]
    assert (heartbeat.state, heartbeat.start, heartbeat.error[:7]) == ("starting", 2, "OSError")


@pytest.mark.slow
def test_a_machine_that_comes_just_after_its_listener_has_failed_learns_why(machines) -> None:
    pytest.importorskip("grpc")
    at = f"127.0.0.1:{free_port()}"
    assert machines.start(f"--listen {at} --key key --machine 0/2 false").wait(30) == 1
    second = machines.start(f"--join {at} --key key --machine 1/2 cat")
    line = line_with("machine 0", second.stderr)
    assert "before its first step: exit code 1. Fix the error on that machine" in line


@pytest.mark.exhaustive
def test_stop_ends_the_loops_of_all_machines_and_the_same_commands_continue(
    machines: Machines, capsys: pytest.CaptureFixture[str]
) -> None:
    def start(machine: int, script: str = "echo; cat") -> subprocess.Popen[str]:
        return machines.start(f"--join ./run --key key --machine {machine}/2", "sh", "-c", script)

    assert start(1, "exit 3").wait(30) == 3
    (first := start(0)).stdout.readline()
    make_key_file(Path("other"))
    for key in ([], ["--key", "other"]):
        for command in ("stop", "status", "report"):
            with pytest.raises(SystemExit, match="2"):
                main([command, "run", *key])
    Path("run/machines/records/stop").write_text(f"stop run {registry_of(0, key='key').seed}")
    time.sleep(0.5)
    assert first.poll() is None
    with pytest.raises(SystemExit, match=r"^$"):
        main(["stop", "run", "--key", "key"])
    assert first.wait(30) == 0
    assert "machines [1] are away" in capsys.readouterr().out
    quick = QUICK.replace("0.1, 20", "0.1, 0.3")  # It waits whether another machine continues.
    words = ["run", "--join", "./run", "--key", "key", "--machine", "1/2", "false"]
    assert subprocess.run([sys.executable, "-c", quick, *words], check=False).returncode == 0
    assert [start(machine).stdout.readline() for machine in (1, 0)] == ["\n"] * 2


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
    assert run.wait(30) == 130  # The command has exited with 0.
    assert (heartbeats(N=1)[0].state, heartbeats(N=1)[0].reason) == ("stopped", "by SIGINT")


@pytest.mark.slow
@pytest.mark.parametrize(("then", "code"), [("| cat", 1), ("; sleep 0.1; {trains} 0", 0)])
def test_a_script_that_has_failed_is_not_finished_unless_another_has_trained_since(
    machines: Machines, then: str, code: int
) -> None:
    Path("trains.py").write_text(
        "import json, os, sys\n"
        "folder = json.loads(os.environ['THINWIRE_RUN'])['join']['launcher']\n"
        "open(f'{folder}/trains.{os.getpid()}', 'w').close()\n"
        "assert sys.argv[1] == '0'"
    )
    line = f"{{trains}} 1 {then}".format(trains=f"{sys.executable} trains.py")
    assert machines.start("--join run --machine 0/1", "sh", "-c", line).wait(30) == code
    assert heartbeats(N=1)[0].state == ("failed" if code else "finished")


SAVES = """
import json, os, signal, sys, time
got, folder = [], json.loads(os.environ["THINWIRE_RUN"])["join"]["launcher"]

def handler(*_):
    got.append(open(f"{folder}/signalled.{os.getpid()}", "w").close())

signal.signal(signal.SIGTERM, handler)
if sys.argv[1:]:  # As a script that trains does, with a DataLoader's worker.
    open(f"{folder}/trains.{os.getpid()}", "w").close()
    if (worker := os.fork()) == 0:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        time.sleep(30)
print(flush=True)
while not got:
    time.sleep(0.01)
time.sleep(1.5)
lives = not sys.argv[1:] or not os.waitpid(worker, os.WNOHANG)[0] and not os.kill(worker, 9)
print("saved", len(got), lives, flush=True)
"""
WAITS = (
    "import signal, subprocess, sys; signal.signal(15, lambda *_: 0); subprocess.run(sys.argv[1:])"
)


@pytest.mark.in_ci("{saves}; echo done-kill", "trap : TERM*")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "send"),
    [
        ("{saves}; echo done", os.kill),
        ("{saves}; echo done", os.killpg),
        ("trap : TERM; {saves} trains | cat", os.kill),
        ("trap 'kill $!; wait' TERM; {saves} trains & wait", os.kill),
        ("exec {python} -c '{waits}' setsid {saves} trains", os.kill),
    ],
)
def test_a_signal_to_stop_reaches_the_whole_tree_once_and_lets_it_save(
    machines: Machines, line: str, send
) -> None:
    Path("saves.py").write_text(SAVES)
    python = f"{sys.executable} -IS"
    line = line.format(saves=f"{python} saves.py", python=python, waits=WAITS)
    run = machines.start("--join run --machine 0/1", "sh", "-c", line)
    run.stdout.readline()
    send(run.pid, signal.SIGTERM)
    assert run.wait(30) in (-15, 143)
    os.set_blocking(run.stdout.fileno(), False)  # It has saved before the launcher exits.
    assert run.stdout.readline() == "saved 1 True\n"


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
        registry_of(1).admit(1)
    assert rank.exists()
    getattr(os, kill)(run.pid, signal.SIGKILL)
    until(lambda: not rank.exists())
    run.wait()
    monkeypatch.setattr(registry, "TAKEOVER_TIMEOUT", 0.2)
    assert registry_of(1).admit(1) == 2


def test_of_several_that_start_with_one_number_one_gets_it(monkeypatch) -> None:
    registries, together = [registry_of(0) for _ in range(4)], threading.Barrier(4)
    monkeypatch.setattr(registry.Registry, "alive", lambda *_: [] * together.wait(30))
    with ThreadPoolExecutor(4) as threads:
        tries = [threads.submit(each.admit, 0) for each in registries]
    assert sum(each.exception() is None for each in tries) == 1


def test_a_run_of_an_earlier_release_that_has_ended_is_done(machines: Machines) -> None:
    registry_of(0).store.create("machines/ended/1", b"")
    run = machines.start("--join run --machine 0/2 false")
    assert ("has ended" in run.stderr.read(), run.wait(30)) == (True, 0)


@pytest.mark.parametrize("release", ["", "9.9"])
def test_a_machine_does_not_join_one_of_another_release(machines: Machines, release: str) -> None:
    other = registry_of(1)
    heartbeat = Heartbeat("training", run=other.seed, start=1, release=release).to_bytes()
    other.write(registry.HEARTBEATS, 1, (1, 0, 1), heartbeat)
    run = machines.start("--join run --machine 0/2 true")
    for beat in range(1, 600):
        if run.poll() is not None:
            break
        other.write(registry.HEARTBEATS, 1, (1, beat, 1), heartbeat)
        time.sleep(0.1)
    assert run.poll() == 2
    assert "machine 1 has another release of thinwire" in run.stderr.read()


def test_a_run_keeps_its_seed_in_a_store_that_lets_old_objects_expire() -> None:
    first = registry_of(0)
    first.write(registry.HEARTBEATS, 0, (1, 1, 1), Heartbeat(run=first.seed).to_bytes())
    Path("run/machines/run").unlink()
    assert registry_of(1).seed == first.seed


@pytest.mark.parametrize("has_trained", [False, True])
def test_a_machine_puts_its_run_in_the_place_of_one_that_has_not_trained(has_trained) -> None:
    old, new, copy = registry_of(1, at="old"), registry_of(0), {}
    old.store.create("machines/ranks/0", b"8 16 1")
    old.store.create("machines/phases/0/2", b"[0, 2]")
    old.back_up(copy)
    new.store.create("machines/ranks/0", b"1 16 1")
    new.write(
        registry.HEARTBEATS, 0, (1, 1, 1), Heartbeat(run=new.seed, reached=+has_trained).to_bytes()
    )
    old.store = new.store
    assert old.restore(copy) != has_trained
    assert new.find() == (new.seed if has_trained else old.seed)
    assert new.store.get("machines/ranks/0") == (b"1 16 1" if has_trained else b"8 16 1")
    assert new.store.get("machines/phases/0/2") == (None if has_trained else b"[0, 2]")


def test_a_command_that_began_in_a_new_run_starts_again_in_the_one_that_lives(machines) -> None:
    run = machines.start("--join run --machine 0/2", "sh", "-c", "echo $PYTHONHASHSEED; cat")
    assert int(run.stdout.readline()) == registry_of(0).seed
    holder, copy = registry_of(1, at="old"), {}
    holder.back_up(copy)
    holder.store = open_place("run")
    assert holder.restore(copy)
    heartbeat = Heartbeat("training", run=holder.seed, release=RELEASE)
    holder.write(registry.HEARTBEATS, 1, (1, 1, 1), heartbeat.to_bytes())
    assert int(run.stdout.readline()) == holder.seed


def test_a_bare_name_beside_a_key_may_be_a_host_and_becomes_no_folder(caplog) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["run", "--join", "gpu-box", "--key", "key", "--machine", "1/2", "true"])
    assert "--join HOST:PORT" in caplog.text
    assert os.listdir() == ["key"]


def test_a_machine_that_does_not_fit_changes_nothing() -> None:
    registry_of(0, key="key")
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
            registry_of(1, **wrong)
    assert sorted(Path().rglob("*")) == before


def test_a_port_that_cannot_be_reached_is_waited_for(caplog: pytest.LogCaptureFixture) -> None:
    pytest.importorskip("grpc")
    caplog.set_level("INFO", "thinwire")
    with pytest.raises(ConfigError, match=r"cannot be reached \(.*Connection refused"):
        registry_of(1, key="key", at=f"thinwire://127.0.0.1:{free_port()}")
    assert caplog.text.count("waiting up to 0.3 s") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("typed", "why"),
    [
        ("--machine 0/2", "give --join"),
        ("--own-data", "give --join"),
        ("--join run --own-data", "needs the number of machines"),
        ("--join 127.0.0.1:7077 --key key --batch keep", "to the listener's command"),
        ("--join run --machine 2/2", "counted from 0"),
        ("--join memory://run --machine 0/2", "one process only"),
        ("--join 127.0.0.1:70000 --machine 0/2", "from 1 to 65535"),
        ("--join 127.0.0.1 --machine 1/2", "is not a valid address"),
        ("--join 127.0.0.1:7077 --machine 1/2", "needs --key"),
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
    joining = parse_join_options(None, "n0:7077", None, False, command, has_key=True)
    check(joining, command, ScriptOptions(key="key"))
    assert joining == JoinOptions("thinwire://n0:7077", None, 1, 3, False)
    outside = {
        "SLURM_NODEID": "0",
        "SLURM_NNODES": "1",
        "SLURM_NODELIST": "n1",
        "SLURMD_NODENAME": "n1",
    }
    assert slurm.single_node_environment(SLURM, command) == outside
    gpus = {"SLURM_GPUS_ON_NODE": "8"}
    assert slurm.single_node_environment(SLURM | gpus, ["python"]) == outside | gpus
    only_task = {"SLURM_JOB_ID": "7", "SLURM_PROCID": "0", "SLURM_NTASKS": "1"}
    assert slurm.single_node_environment(SLURM, ["python"]) == outside | only_task
    with pytest.raises(ConfigError, match="24 tasks for 3 machines"):
        slurm.slurm_machine({**SLURM, "SLURM_NTASKS": "24"})


def test_the_ranks_of_a_whole_kubernetes_job_are_hidden() -> None:
    job = {"RANK": "2", "WORLD_SIZE": "4", "MASTER_ADDR": "job-master-0", "PET_NNODES": "4"}
    alone = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "PET_NNODES": "1"}
    assert slurm.single_node_environment(job, ["python"]) == alone


@pytest.mark.slow
@pytest.mark.parametrize(("works_at", "starts", "code"), [(3, 3, 0), (9, 5, 1)])
def test_restart_repeats_a_command_up_to_a_limit(machines, works_at, starts, code) -> None:
    script = f'echo >> starts; [ "$(wc -l < starts)" -eq {works_at} ]'
    started = machines.start("--join run --machine 0/1 --restart", "sh", "-c", script)
    assert ("gives up" in started.stderr.read(), started.wait(30)) == (bool(code), code)
    assert len(Path("starts").read_text()) == starts


@pytest.mark.slow
def test_a_signal_ends_the_restarts_and_a_run_without_steps_takes_another_size(machines) -> None:
    script = 'echo "$WANDB_RUN_GROUP $THINWIRE_MACHINES $MLFLOW_RUN_CONTEXT"; exec cat'
    groups = set()
    for N in (3, 2):
        started = machines.start(f"--join run --machine 0/{N} --restart", "sh", "-c", script)
        group, size, tags = started.stdout.readline().split(maxsplit=2)
        assert f'"thinwire.run": "{group}"' in tags
        groups.add(group)
        started.terminate()
        assert (int(size), started.wait(30)) == (N, -signal.SIGTERM)
    assert len(groups) == 1


def test_a_store_that_deletes_nothing_stops_and_continues_many_times(monkeypatch) -> None:
    def refuse(names) -> None:
        raise PermissionError("Access Denied")

    writer, reader = registry_of(0), registry_of(1)
    monkeypatch.setattr(writer.store, "remove", refuse)
    for _ in range(3):
        for act, is_stopped in ((writer.ask_to_stop, True), (writer.continue_run, False)):
            writer.poll()
            act()
            reader.poll()
            assert reader.stop == is_stopped


def test_only_a_stopped_run_with_a_model_takes_another_size() -> None:
    old = registry_of(0)
    old.write(registry.HEARTBEATS, 0, (1, 1, 1), Heartbeat("failed", run=old.seed).to_bytes())
    for name in ("run.json", "machines/ranks/0"):
        old.store.create(name, b"1")
    new = registry.Registry(old.store, 3)
    with pytest.raises(ConfigError, match="call `thinwire stop`"):
        settle_size(new, decides=True)
    old.ask_to_stop()
    settle_size(new, decides=True)
    assert new.find() == old.seed
    assert (new.store.get("run.json"), new.store.names("machines/ranks")) == (b"1", [])
