"""A Windows machine trains together with a Linux one."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.helpers.ports import free_port
from tests.helpers.waiting import until
from tests.integration.wine.computers import ROOT, Computer, Program
from thinwire.cli.invite import invitation_in
from thinwire.cli.join.heartbeat import Heartbeat
from thinwire.cli.join.registry import Registry
from thinwire.transport.listener import open_place

SLOW_WHILE_HELD = """
import os, sys, time
from torch.optim.optimizer import register_optimizer_step_post_hook
def pause(*_):
    time.sleep(0.3 * os.path.exists("../held") + 5 * os.path.exists("../starting"))
if sys.platform == "linux":
    register_optimizer_step_post_hook(pause)
"""
"""Makes a run last until Windows has come and gone, however long that takes to start."""
SAVE = """
from safetensors.torch import save_file
os.makedirs("saved", exist_ok=True)
save_file(model.state_dict(), "saved/model.safetensors")
"""
DIGITS = SLOW_WHILE_HELD + (ROOT / "examples" / "train.py").read_text() + SAVE
LORA = SLOW_WHILE_HELD + Path(__file__).with_name("lora_script.py").read_text()
TIMEOUT = 400


class Pair:
    """A run of two computers, each with the script as train.py."""

    def __init__(self, listener: Computer, joiner: Computer, script: str, *options: str) -> None:
        self.listener = listener
        self.joiner = joiner
        self.arguments: dict[Computer, list[str]] = {listener: [], joiner: []}
        self.programs: dict[Computer, Program] = {}
        self._options = options
        self._port = free_port()
        self.folder = listener.folder / f"thinwire-run-{self._port}"
        self.held = listener.folder.parent / "held"
        self.held.touch()
        self.starting = self.held.with_name("starting")
        for computer in (listener, joiner):
            computer.write("train.py", script)

    def start(self, computer: Computer, *options: str) -> Program:
        script = ["train.py", *self.arguments[computer]]
        words = ["--speed", "1", *self._options, *options]  # Else the sleep would count.
        if computer.is_windows:
            self.starting.touch()
        if computer is self.listener:
            program = computer.run(["--listen", f"127.0.0.1:{self._port}", *words], script)
            until(lambda: "this is machine" in program.output, TIMEOUT)
        else:
            program = computer.run(words, script, THINWIRE_JOIN=invitation_in(self.folder).text)
        self.programs[computer] = program
        return program

    def heartbeat(self, computer: Computer) -> Heartbeat:
        registry = Registry(open_place(str(self.folder), key=self.folder / ".key"))
        registry.seed = registry.find(0) or 0
        registry.poll()
        return registry.heartbeats().get(int(computer is self.joiner), Heartbeat())

    def wait_until(self, holds) -> None:
        def has_come() -> bool:
            for program in self.programs.values():
                assert program.process.poll() is None, program.output
            time.sleep(0.5)
            return holds()

        until(has_come, TIMEOUT)

    def train_together(self, computer: Computer, start: int) -> None:
        """Returns when that start of a computer has shared several steps with the other."""

        def shares_steps() -> bool:
            both = [self.heartbeat(each) for each in (self.listener, self.joiner)]
            is_new = self.heartbeat(computer).start == start
            return is_new and all(e.state == "training" and 0 < (e.share or 0) < 1 for e in both)

        def has_begun() -> bool:
            heartbeat = self.heartbeat(computer)
            return (heartbeat.start, heartbeat.state) == (start, "training")

        self.wait_until(has_begun)
        self.starting.unlink()
        self.wait_until(shares_steps)
        step = self.heartbeat(computer).step_of_run
        self.wait_until(lambda: self.heartbeat(computer).step >= step + 10 and shares_steps())

    def finish(self) -> dict[str, torch.Tensor]:
        """Returns the weights that both have saved."""
        self.held.unlink(missing_ok=True)
        self.starting.unlink(missing_ok=True)
        for program in self.programs.values():
            assert program.wait() == 0, program.output
            assert "are replaced" not in program.output
        files = [file for c in self.programs for file in c.folder.glob("saved/*.safetensors")]
        assert_same_weights(*files)
        return load_file(files[0])


def assert_same_weights(first: Path, second: Path) -> None:
    torch.testing.assert_close(load_file(first), load_file(second), rtol=0, atol=0)


def pair_of(windows: Computer, linux: Computer, listener: str, script: str, *options: str) -> Pair:
    computers = (windows, linux) if listener == "windows" else (linux, windows)
    return Pair(*computers, script, *options)


@pytest.mark.parametrize(
    ("job", "listener", "sync"),
    [
        ("digits", "linux", "gradients"),
        ("digits", "windows", "updates"),
        ("lora", "linux", "updates"),
        ("lora", "windows", "gradients"),
    ],
)
def test_windows_is_stopped_and_killed_and_returns_and_both_save_the_same_weights(
    windows: Computer, linux: Computer, job: str, listener: str, sync: str
) -> None:
    pair = pair_of(windows, linux, listener, DIGITS if job == "digits" else LORA, "--sync", sync)
    for computer in (windows, linux):
        pair.arguments[computer] = ["--epochs", "10"]
        if job == "lora":
            from huggingface_hub import snapshot_download

            model = snapshot_download("EleutherAI/pythia-14m", ignore_patterns="*.bin")
            pair.arguments[computer] = [computer.path(Path(model))]
            computer.write("text.txt", (ROOT / "LICENSE").read_text().replace('"', "“"))
    pair.start(pair.listener)
    pair.start(pair.joiner)
    pair.train_together(windows, start=1)

    stopped = pair.programs[windows]
    stopped.press_ctrl_c()
    assert stopped.wait(60) == 130, stopped.output
    assert "this machine was stopped by SIGINT" in stopped.output
    until(lambda: not windows.processes())
    killed = pair.start(windows)
    pair.train_together(windows, start=2)

    killed.process.kill()
    until(lambda: not windows.processes())
    pair.start(windows)
    pair.train_together(windows, start=3)

    weights = pair.finish()
    assert all(tensor.isfinite().all() and tensor.any() for tensor in weights.values())
    if job == "digits":
        accuracy = pair.programs[windows].output.partition("test accuracy ")[2].partition("%")[0]
        assert float(accuracy) > 90


def test_the_commands_around_a_run(windows: Computer, linux: Computer) -> None:
    pair = Pair(windows, linux, DIGITS)
    pair.arguments = {computer: ["--epochs", "3"] for computer in (linux, windows)}
    pair.start(pair.listener, "--machines", "2")
    pair.start(pair.joiner)
    pair.train_together(windows, start=1)
    pair.starting.touch()  # Each command takes its time to start, too.
    invitation = pair.listener.ask("invite").strip()
    assert invitation == invitation_in(pair.folder).text

    def ask(*words: str) -> str:
        return windows.ask(*words, THINWIRE_JOIN=invitation)

    machines = json.loads(ask("status", "--json"))["machines"]
    assert [machine["state"] for machine in machines] == ["training"] * 2
    assert "round trip" in ask("doctor")
    pair.starting.unlink()
    assert "the run is stopped" in ask("stop")
    assert [program.wait(120) for program in pair.programs.values()] == [0, 0]

    place = windows.path(pair.folder)
    windows.ask("report", place)
    assert "<svg" in (windows.folder / "report.html").read_text()
    windows.ask("export", place, "exported")
    linux.ask("export", str(pair.folder), "exported")
    assert_same_weights(*(c.folder / "exported" / "model.safetensors" for c in pair.programs))

    pair.start(pair.listener, "--machines", "2")
    pair.start(pair.joiner)
    pair.finish()


FILES = """
from pathlib import Path
import torch

class Texts(torch.utils.data.Dataset):
    def __init__(self):
        self.files = {files}

    def __len__(self):
        return len(self.files)

    def __getitem__(self, index):
        return torch.tensor([len({read})]), str(self.files[index])

if __name__ == "__main__":
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 1e-4)
    loader = torch.utils.data.DataLoader(Texts(), 4, True, num_workers=1, persistent_workers=True)
    for epoch in range(20):
        for x, _ in loader:
            optimizer.zero_grad()
            model(x.float()).square().mean().backward()
            optimizer.step()
""" + SAVE.replace("\n", "\n    ")
IN_ONE_ORDER = "sorted(Path('data').iterdir(), key=Path.as_posix)"


@pytest.mark.parametrize(
    ("files", "read", "cause"),
    [
        (IN_ONE_ORDER, "open(self.files[index]).read()", ""),
        (IN_ONE_ORDER, "self.files[index].read_bytes()", "have different content"),
        ("sorted(Path('data').iterdir())", "open(self.files[index]).read()", "in another order"),
    ],
    ids=["agree", "line ends", "order"],
)
def test_two_systems_agree_on_their_data_or_the_refusal_names_the_cause(
    windows: Computer, linux: Computer, files: str, read: str, cause: str
) -> None:
    pair = Pair(linux, windows, SLOW_WHILE_HELD + FILES.format(files=files, read=read))
    for computer in (windows, linux):
        (computer.folder / "data").mkdir()
        # Only one has a line end, and Windows sorts only two in another order.
        for number, name in enumerate([*(f"{n:02}" for n in range(37)), "38a", "38B", "39"]):
            computer.write(f"data/{name}.txt", "ü" * number + "\n" * (number == 0))
    pair.start(linux)
    joined = pair.start(windows)  # It waits for the machine that was started first.
    if cause:
        assert joined.wait() == 1
        assert cause in joined.output
        assert "runs Windows, and that one Linux. So check the line endings" in joined.output
    else:
        pair.train_together(windows, start=1)
        pair.finish()


def test_machines_that_begin_together_compare_their_data_too(windows, linux) -> None:
    script = FILES.format(files=IN_ONE_ORDER, read="self.files[index].read_bytes()")
    pair = Pair(
        linux,
        windows,
        "import os\n" + script.replace(", num_workers=1, persistent_workers=True", ""),
    )
    for computer in (windows, linux):
        (computer.folder / "data").mkdir()
        for number in range(40):
            computer.write(f"data/{number:02}.txt", "\n" * (number == 0))
    programs = pair.start(linux, "--machines", "2"), pair.start(windows)
    until(lambda: any("So check the line endings" in each.output for each in programs), TIMEOUT)


def test_first_weights_from_randn_are_no_fault_of_the_users(windows, linux) -> None:
    script = DIGITS.replace(
        "optimizer = ", "nn.init.normal_(head[2].weight, 0, 0.01)\noptimizer = "
    )
    pair = Pair(linux, windows, script, "--sync", "updates")
    pair.arguments = {computer: ["--epochs", "1"] for computer in (linux, windows)}
    pair.start(linux, "--machines", "2")
    pair.start(windows)
    pair.finish()
    assert any(
        "different system or processor" in program.output for program in pair.programs.values()
    )
