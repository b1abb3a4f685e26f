"""A changed command that begins at step 0 is a new experiment. The scripts here only pretend."""

import os
import signal
import sys
from pathlib import Path

import pytest

from tests.cli.test_run_join import QUICK, machines  # noqa: F401
from tests.helpers.ports import free_port
from tests.helpers.waiting import until
from thinwire.cli.invite import invitation_in
from thinwire.cli.join.command import checksum
from thinwire.cli.join.heartbeat import Heartbeat
from thinwire.cli.join.registry import HEARTBEATS, Registry
from thinwire.cli.old_runs import set_aside
from thinwire.errors import ConfigError
from thinwire.transport.listener import open_place

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="starts launchers")
SCRIPT = """
import json, os, sys, time
join, steps = json.loads(os.environ["THINWIRE_RUN"])["join"], int(sys.argv[2])
folder = join["launcher"]
while os.path.exists("loading"):
    time.sleep(0.01)
with open(f"{folder}/first_step", "w") as file:
    file.write(str(steps))
while os.path.exists(f"{folder}/undecided"):
    time.sleep(0.01)
with open(f"{folder}/status", "w") as file:
    json.dump({"first_step": steps, "step": steps + 9, "taken": 9}, file)
print(join["seed"], join["machine"], flush=True)
sys.stdin.read()
"""


class Desk:
    """Starts machines, each in a directory of its own, that meet in the folder `run`."""

    def __init__(self, started, monkeypatch, listens: bool) -> None:
        self.folder = Path("run").resolve()
        self._machines = started
        self._monkeypatch = monkeypatch
        self._listen = f"--listen 127.0.0.1:{free_port()}" if listens else ""
        self._invitation = ""

    def start(self, name: str, rate: int, steps: int = 0, options: str = ""):
        (home := self.folder.with_name(name)).mkdir(exist_ok=True)
        with self._monkeypatch.context() as patch:
            patch.chdir(home)
            if self._listen and name != "first":
                self._invitation = self._invitation or invitation_in(self.folder).text
                patch.setenv("THINWIRE_JOIN", self._invitation)
            else:
                options = f"{self._listen} --join {self.folder} {options}"
            return self._machines.start(options, *command_of(rate, steps))

    def trains(self, machine) -> int:
        """Returns the seed of the run in which a script has taken steps, as its heartbeat shows."""
        seed, number = map(int, machine.stdout.readline().split())
        until(lambda: self.heartbeat(number).state == "training")
        return seed

    def heartbeat(self, machine: int) -> Heartbeat:
        key = self.folder / ".key" if self._listen else None
        reader = Registry(open_place(self.folder, key=key))
        reader.seed = reader.find() or 0
        reader.poll()
        return reader.heartbeats().get(machine, Heartbeat())

    @property
    def kept(self) -> list[Path]:
        return list(self.folder.parent.glob("run.old-*"))


def command_of(rate: int, steps: int) -> list[str]:
    return [sys.executable, "-ISc", SCRIPT, str(rate), str(steps)]


def interrupt(*started) -> str:
    logs = ""
    for each in started:
        os.killpg(each.pid, signal.SIGINT)
        each.wait(30)
        logs += each.stderr.read()
    return logs


@pytest.fixture
def desk(request, machines, monkeypatch) -> Desk:  # noqa: F811
    listens = getattr(request, "param", "") == "listener"
    if listens:
        pytest.importorskip("grpc")
    monkeypatch.setenv("XDG_CACHE_HOME", str(Path("cache").resolve()))
    return Desk(machines, monkeypatch, listens)


@pytest.mark.exhaustive
@pytest.mark.parametrize("desk", ["listener", "folder"], indirect=True)
def test_a_machine_that_is_ready_sooner_follows_into_the_new_experiment(desk) -> None:
    old = desk.trains(first := desk.start("first", 1))
    second = desk.start("second", 1)
    assert desk.trains(second) == old
    interrupt(second, first)
    Path("first/loading").touch()
    first = desk.start("first", 2)
    until(lambda: desk.heartbeat(0).may_replace)
    second = desk.start("second", 2)
    until(lambda: desk.heartbeat(1).state == "starting")
    Path("first/loading").unlink()
    assert desk.trains(first) == desk.trains(second) != old
    (kept,) = desk.kept
    log = interrupt(second, first)
    assert "[old-run]" not in log
    assert log.count(f"The old run is kept in {kept}: to return to it") == 1
    desk.folder = kept
    assert desk.trains(desk.start("first", 1, options="--continue")) == old


@pytest.mark.slow
@pytest.mark.parametrize("desk", ["listener"], indirect=True)
def test_a_listener_starts_over_unless_it_is_asked_to_continue(desk) -> None:
    seeds = []
    for options in ("", "--continue", "--restart", ""):
        seeds.append(desk.trains(first := desk.start("first", 1, options=options)))
        log = interrupt(first)
    assert seeds[0] == seeds[1] == seeds[2] != seeds[3]
    assert "the script starts as it would on one machine" in log
    assert len(desk.kept) == 1


@pytest.mark.slow
def test_the_same_command_continues_and_so_does_one_that_resumes(desk) -> None:
    seeds = set()
    for rate, steps in ((1, 0), (1, 0), (2, 9)):
        seeds.add(desk.trains(first := desk.start("first", rate, steps)))
        assert "[old-run]" not in interrupt(first)
    assert (len(seeds), desk.kept) == (1, [])


@pytest.mark.slow
def test_a_run_that_another_machine_trains_is_not_replaced(desk) -> None:
    old = desk.trains(first := desk.start("first", 1))
    desk.trains(desk.start("second", 1))
    interrupt(first)
    first = desk.start("first", 2)
    assert desk.trains(first) == old
    assert "machines [1] still train that run" in interrupt(first)
    assert not desk.kept


@pytest.mark.slow
@pytest.mark.parametrize("desk", ["listener"], indirect=True)
def test_a_finished_run_and_one_of_another_kind_are_replaced_at_once(desk) -> None:
    seeds = {desk.trains(first := desk.start("first", 1))}
    invitation = invitation_in(desk.folder)
    first.communicate(timeout=30)
    for options in ("", "--machines 1"):
        seeds.add(desk.trains(first := desk.start("first", 2, options=options)))
        assert interrupt(first).count("this is machine 0") == 1
    assert (len(seeds), len(desk.kept), invitation_in(desk.folder)) == (3, 2, invitation)


@pytest.mark.exhaustive
def test_a_bucket_refuses_a_new_experiment_and_keeps_its_run(desk, monkeypatch) -> None:
    pretends = "from thinwire.cli.join import options; options.JoinOptions.is_bucket = True; main()"
    monkeypatch.setattr("tests.cli.test_run_join.QUICK", QUICK.replace("main()", pretends))
    old = desk.trains(first := desk.start("first", 1))
    interrupt(first)
    out, log = (first := desk.start("first", 2)).communicate(timeout=30)
    assert (first.returncode, out, desk.kept) == (2, "", [])
    assert "a bucket cannot rename it. Name another place" in log
    assert desk.trains(desk.start("first", 1)) == old


@pytest.mark.exhaustive
def test_numbered_machines_continue_with_a_changed_command(desk) -> None:
    old = desk.trains(first := desk.start("first", 1, options="--machine 0/1"))
    interrupt(first)
    assert desk.trains(desk.start("first", 2, options="--machine 0/1")) == old


@pytest.mark.slow
def test_the_same_command_continues_a_run_of_an_earlier_release(desk) -> None:
    old = desk.trains(first := desk.start("first", 1))
    interrupt(first)
    stored = Heartbeat("stopped", run=old, reached=9, command=checksum(command_of(1, 0), old))
    Registry(open_place("run")).write(HEARTBEATS, 0, (1, 999, 9), stored.to_bytes())
    assert desk.trains(desk.start("first", 1)) == old


def test_only_one_machine_moves_a_run_and_none_moves_its_own_directory(tmp_path, monkeypatch):
    (folder := tmp_path / "run").mkdir()
    (folder / "run.json").write_text("{}")
    kept = set_aside(folder, 7)
    assert (os.listdir(kept), os.listdir(folder)) == (["run.json"], [])
    assert set_aside(folder, 7) is None
    monkeypatch.chdir(folder)
    with pytest.raises(ConfigError, match="runs inside it"):
        set_aside(folder, 8)


@pytest.mark.slow
@pytest.mark.parametrize("desk", ["listener"], indirect=True)
def test_fresh_replaces_the_run_of_the_same_command(desk) -> None:
    old = desk.trains(first := desk.start("first", 1))
    interrupt(first)
    first = desk.start("first", 1, options="--fresh")
    assert desk.trains(first) != old
    assert "--fresh is given, so a new experiment starts" in interrupt(first)
    assert len(desk.kept) == 1
