"""Programs that call `connect` keep training together when the first one's machine fails."""

import json
import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.helpers import forked
from tests.helpers.ports import free_port
from tests.helpers.waiting import until
from thinwire.base.encryption import make_key_file
from thinwire.cli import main
from thinwire.cli.invite import invitation_in
from thinwire.errors import ConfigError
from thinwire.transport.listener import open_place

pytestmark = pytest.mark.network
PROGRAM = """
import json, os, time, torch, thinwire as tw
from pathlib import Path
from thinwire.sync.connect.session import Session

def untimed(session, *given, assign_share=Session.assign_share):
    session._replica.estimator.times.steps.clear()  # So no busy host changes the shares.
    return assign_share(session, *given)

Session.assign_share = untimed
torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
x = torch.randn(6, 4, 8)
options = {"listen": os.environ.get("LISTEN"), "peer_port": json.loads(os.environ["PEER_PORT"])}
with tw.connect(model, optimizer, machines=3, **options) as run, open("steps", "w", 1) as steps:
    Path("pid").write_text(str(os.getpid()))
    for step in run.steps(100_000):
        for rows in run.split(x):
            time.sleep(0.02)
            (model(rows) - rows[:, :1]).square().mean().backward()
        run.all_reduce()
        optimizer.step()
        optimizer.zero_grad()
        print(json.dumps([step, run.machines, model.weight.sum().item()]), file=steps)
        if Path("fails").exists():
            raise RuntimeError("CUDA out of memory")
        if Path("dies").exists():
            if os.fork() == 0:  # Like a loader's worker, it holds all pipes and sockets.
                time.sleep(100)
            os._exit(9)
"""


class Machines:
    def __init__(self, root: Path, monkeypatch) -> None:
        self.root = root
        self.port = free_port()
        self.processes: dict[int, subprocess.Popen] = {}
        self._monkeypatch = monkeypatch
        (root / "program.py").write_text(PROGRAM)

    def start(self, number: int, peer_port: bool | int = True) -> None:
        (disk := self.root / str(number)).mkdir(exist_ok=True)
        (disk / "steps").write_text("")
        (disk / "pid").unlink(missing_ok=True)
        own = {"XDG_CACHE_HOME": str(disk), "PEER_PORT": json.dumps(peer_port)}
        own |= (
            {"THINWIRE_JOIN": self.invitation} if number else {"LISTEN": f"127.0.0.1:{self.port}"}
        )
        with (disk / "log").open("a") as log:
            self.processes[number] = subprocess.Popen(
                [forked.python(), self.root / "program.py"], cwd=disk, stdout=log, stderr=log,
                env=os.environ | own | {"OMP_NUM_THREADS": "1"},
            )  # fmt: skip
        until((disk / "pid").exists, 120)

    @property
    def invitation(self) -> str:
        return invitation_in(self.root / "0" / f"thinwire-run-{self.port}").text

    def steps(self, number: int) -> list[list]:
        """Returns the number of each step, of its machines, and the sum of the weights after it."""
        lines = (self.root / str(number) / "steps").read_text().split("\n")[:-1]
        return list(map(json.loads, lines))

    def await_group(self, *numbers: int) -> None:
        def is_complete(number: int) -> bool:
            return [machines for _, machines, _ in self.steps(number)[-5:]] == [len(numbers)] * 5

        until(lambda: all(map(is_complete, numbers)), 120)

    def running_in(self, folder: Path) -> list[psutil.Process]:
        """Returns the processes that this test has started in a folder, including orphans."""
        found = []
        for each in psutil.process_iter():
            with suppress(psutil.Error):
                is_alive = each.status() != psutil.STATUS_ZOMBIE
                if is_alive and Path(each.cwd()).resolve().is_relative_to(folder.resolve()):
                    found.append(each)
        return found

    def switch_off(self, number: int) -> None:
        processes = self.running_in(self.root / str(number))
        for action in (psutil.Process.suspend, psutil.Process.kill):
            for each in processes:
                with suppress(psutil.Error):
                    action(each)
        self.processes[number].wait()

    def command(self, number: int, *words: str) -> int:
        """Runs a command of thinwire with the invitation, as on that machine."""
        with self._monkeypatch.context() as patch:
            patch.setenv("XDG_CACHE_HOME", str(self.root / str(number)))
            patch.setenv("THINWIRE_JOIN", self.invitation)
            with pytest.raises(SystemExit) as exited:
                main(list(words))
        return exited.value.code or 0

    def stop_and_compare(self, *numbers: int) -> None:
        assert self.command(numbers[-1], "stop") == 0
        assert [self.processes[number].wait(120) for number in numbers] == [0] * len(numbers)
        assert len({tuple(self.steps(number)[-1][::2]) for number in numbers}) == 1

    def log(self, number: int) -> str:
        return (self.root / str(number) / "log").read_text()


@pytest.fixture
def machines(tmp_path, monkeypatch):
    pytest.importorskip("grpc")
    yield (machines := Machines(tmp_path, monkeypatch))
    for number in machines.processes:
        machines.switch_off(number)
        print(f"--- {number}\n{machines.log(number)}")


def test_the_survivors_of_the_listener_keep_one_model_and_obey_commands(machines, capsys) -> None:
    peer_port = free_port()
    for number in range(3):
        machines.start(number, peer_port if number == 1 else True)
    machines.await_group(0, 1, 2)
    machines.switch_off(0)
    machines.await_group(1, 2)

    make_key_file(other_key := machines.root / "other.key")
    with pytest.raises(ConfigError, match="has another key"):
        open_place(f"thinwire://127.0.0.1:{peer_port}", key=other_key).names("machines")
    capsys.readouterr()
    assert machines.command(2, "status", "--json") == 0
    assert json.loads(capsys.readouterr().out)["place"] == f"thinwire://127.0.0.1:{peer_port}"
    machines.stop_and_compare(1, 2)
    assert {size for _, size, _ in machines.steps(2)} == {2, 3}


@pytest.mark.exhaustive
def test_the_first_machine_returns_as_a_newcomer(machines) -> None:
    for number in range(3):
        machines.start(number)
    machines.await_group(0, 1, 2)
    machines.switch_off(0)
    machines.await_group(1, 2)
    machines.start(0)
    machines.await_group(0, 1, 2)
    machines.stop_and_compare(0, 1, 2)
    assert "discards" not in machines.log(1)
    assert not list((machines.root / "1").glob("thinwire/deputies/*"))


@pytest.mark.exhaustive
@pytest.mark.parametrize("fault", ["fails", "dies"])
def test_a_successor_keeps_the_port_and_ends_with_the_run(machines, fault) -> None:
    if fault == "dies" and sys.platform != "linux":
        pytest.skip("forks")
    for number in range(3):
        machines.start(number, peer_port=False)
    machines.await_group(0, 1, 2)
    (machines.root / "0" / fault).touch()
    machines.await_group(1, 2)
    machines.stop_and_compare(1, 2)
    assert {size for _, size, _ in machines.steps(2)} == {2, 3}
    left_over = int(fault == "dies")  # The script's own child.
    until(lambda: len(machines.running_in(machines.root)) == left_over, 20)
