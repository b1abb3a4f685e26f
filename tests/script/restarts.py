"""Writes scripts that remember their past, stops each at a random moment, and starts it again.

python -m tests.script.restarts 0 100    compares these seeds with one machine
"""

from __future__ import annotations

import json
import os
import random
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import NamedTuple

import torch

from tests.cli.test_run_join import QUICK, kill_group
from tests.helpers import forked
from tests.helpers.ports import free_port
from tests.helpers.waiting import until
from thinwire.cli.invite import invitation_in

SCRIPT = """
import copy, json, os, sqlite3, time
from pathlib import Path
import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

moments = 0
def moment():
    global moments
    moments += 1
    if Path(f"../stop-at-{{moments}}").exists():
        Path("../stopped").touch()
        time.sleep(100)

def save(value, name):
    torch.save(value, "store/part")
    os.replace("store/part", f"store/{{name}}")

os.makedirs("store", exist_ok=True)
torch.manual_seed(0)
x = torch.randn(360, 8)
y = (x[:, :3] + torch.randn(360, 3)).argmax(1)
loader = DataLoader(TensorDataset(x[:160], y[:160]), 16, {order})
model = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.Tanh(), torch.nn.Linear(32, 3))
optimizer = torch.optim.{optimizer}
schedule = torch.optim.lr_scheduler.{schedule}
average = copy.deepcopy(model)
first, best, bad, history = 0, float("inf"), 0, []
if os.path.exists("store/state"):
    state = torch.load("store/state")
    first, best, bad, history = state["loop"]
    for each, name in {saved}:
        each.load_state_dict(state[name])
    if {restores_rng}:
        torch.set_rng_state(state["rng"])
log = open("scores.csv", "{log_mode}", buffering=1)
table = sqlite3.connect("scores.db", isolation_level=None)
table.execute("create table if not exists scores (epoch, score)")
if meeting := os.environ.get("MEETING"):
    Path(meeting, str(os.getpid())).touch()
    while len(os.listdir(meeting)) < 2:
        time.sleep(0.01)
for epoch in range(first, {epochs}):
    model.train()
    for inputs, labels in loader:
        optimizer.zero_grad()
        loss = cross_entropy(model(inputs), labels)
        moment()
        loss.backward()
        optimizer.step()
        with torch.no_grad():
            for kept, weight in zip(average.parameters(), model.parameters()):
                kept.lerp_(weight, 0.1)
        moment()
    model.eval()
    with torch.no_grad():
        score = cross_entropy({scored}(x[160:]), y[160:]).item()
    {schedule_step}
    history.append(score)
    print(epoch, score, sep=",", file=log)
    table.execute("insert into scores values (?, ?)", (epoch, score))
    moment()
    bad += 1
    if score < best - 0.01:
        best, bad = score, 0
        save({scored}.state_dict(), "best")
    moment()
    if {has_checkpoints}:
        state = {{name: each.state_dict() for each, name in {saved}}}
        state |= {{"loop": (epoch + 1, best, bad, history), "rng": torch.get_rng_state()}}
        save(state, "state")
    moment()
    if bad > {patience}:
        break
save(model.state_dict(), "last")
save(average.state_dict(), "average")
Path("history.json").write_text(json.dumps(history))
"""
SSH = """#!/bin/sh
while [ "$1" != -- ]; do shift; done
cd {home} && exec env HOME={home} sh -c "$3"
"""
THINWIRE = QUICK.replace("= 20, 0.2", "= 1, 0.2")
"""A machine that was killed counts as gone after a second."""
MOMENTS_PER_EPOCH = 23
TOLERANCE = 0.003


class Story(NamedTuple):
    """A script, and how it is stopped.

    Args:
        second: how the second machine is started: "host", "invited", or "ahead" if it is invited,
            and trains on after the first has stopped.
        loses_files: whether the second machine starts again without its files.
    """

    script: str
    moment: int
    signal: signal.Signals
    second: str
    loses_files: bool

    @staticmethod
    def of(seed: int) -> Story:
        choice = random.Random(seed).choice
        on_plateau = choice([False, True])
        saved = ["model", "average", *choice([["optimizer", "schedule"]] * 4 + [["optimizer"]])]
        script = SCRIPT.format(
            order=choice(["False", "True", "True, generator=torch.Generator().manual_seed(1)"]),
            optimizer=choice(
                ["AdamW(model.parameters(), 0.02)", "SGD(model.parameters(), 0.1, momentum=0.9)"]
            ),
            schedule="ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.02)"
            if on_plateau
            else "StepLR(optimizer, 2, 0.7)",
            schedule_step="schedule.step(score)" if on_plateau else "schedule.step()",
            saved=f"[{', '.join(f'({name}, {name!r})' for name in saved)}]",
            restores_rng=choice([False, True]),
            log_mode=choice("wa"),
            epochs=6,
            scored=choice(["model", "average"]),
            has_checkpoints=choice([False, True, True]),
            patience=choice([2, 100]),
        )
        second = choice(["host", "invited", "ahead"])
        return Story(
            script,
            moment=choice(range(1, 4 * MOMENTS_PER_EPOCH)),
            signal=choice([signal.SIGINT, signal.SIGINT, signal.SIGKILL, signal.SIGHUP]),
            second=second,
            loses_files=second == "invited" and choice([False, True]),
        )


class Computer:
    """A home folder with a project in it."""

    def __init__(self, home: Path, script: str, stack: ExitStack) -> None:
        self.home = home
        self.project = home / "project"
        self.project.mkdir(parents=True)
        (self.project / "train.py").write_text(script)
        (self.project / ".gitignore").write_text("store/\nscores.*\nhistory.json\n")
        self._stack = stack

    def start(self, *options: str, **variables: str) -> subprocess.Popen[bytes]:
        """Starts the script, under `thinwire run` if there are options."""
        prefix = [sys.executable, "-c", THINWIRE, "run", *options] if options else []
        environment = os.environ | {"HOME": str(self.home), "OMP_NUM_THREADS": "1"} | variables
        folders = [str(self.home.parent), str(Path(sys.executable).parent), os.defpath]
        environment["PATH"] = os.pathsep.join(folders)
        environment.pop("XDG_CACHE_HOME", None)
        with (self.home / "output").open("w") as output:
            process = subprocess.Popen(
                [*prefix, "forked-python", "train.py"], cwd=self.project, env=environment,
                stdout=output, stderr=output, start_new_session=True,
            )  # fmt: skip
        self._stack.enter_context(process)
        self._stack.callback(kill_group, process.pid)
        return process

    @property
    def output(self) -> str:
        return (self.home / "output").read_text()

    def results(self) -> dict[str, object]:
        """Returns all files and figures that the script has left."""
        project = self.project
        rows = (project / "scores.csv").read_text().splitlines()
        with closing(sqlite3.connect(project / "scores.db")) as table:
            stored_rows = table.execute("select * from scores").fetchall()
        return {
            "log": [[float(word) for word in row.split(",")] for row in rows],
            "table": stored_rows,
            "history": json.loads((project / "history.json").read_text()),
            "files": sorted(path.name for path in (project / "store").iterdir()),
        } | {name: torch.load(project / "store" / name) for name in ("best", "last", "average")}


class Pair:
    """A desk and a second machine, which take synchronous steps on loopback."""

    def __init__(self, root: Path, script: str, has_host: bool, stack: ExitStack) -> None:
        self.desk = Computer(root / "desk", script, stack)
        self.second = Computer(root / "pc2", script, stack)
        self._root = root
        self._has_host = has_host
        self._port = free_port()
        (root / "ssh").write_text(SSH.format(home=self.second.home))
        (root / "ssh").chmod(0o755)
        # A host would get a private copy of the folder of a path in the command.
        (root / "forked-python").symlink_to(forked.python())

    def start(self, *options: str) -> list[subprocess.Popen[bytes]]:
        """Returns the desk's process, and that of a second machine which the user has started."""
        shared = ("--sync", "gradients", "--min-bits", "16")
        options = (*options, *shared, "--listen", f"127.0.0.1:{self._port}")
        if self._has_host:
            return [self.desk.start("--hosts", "pc2", *options)]
        meeting = tempfile.mkdtemp(dir=self._root)
        first = self.desk.start(*options, MEETING=meeting)
        until(lambda: "this is machine" in self.desk.output or first.poll() is not None, 100)
        invitation = invitation_in(self.desk.project / f"thinwire-run-{self._port}").text
        return [first, self.second.start(*shared, MEETING=meeting, THINWIRE_JOIN=invitation)]


def stop_at(computer: Computer, moment: int, process: subprocess.Popen[bytes]) -> None:
    """Waits until a script that has just been started has reached a moment, or has ended."""
    until(lambda: (computer.home / "stopped").exists() or process.poll() is not None, 100)
    (computer.home / f"stop-at-{moment}").unlink()


def send(process: subprocess.Popen[bytes], number: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, number)


def play(story: Story, root: Path) -> bool:
    """Asserts that the desk ends as one machine does. Returns whether it has then split steps."""
    with ExitStack() as stack:
        alone = Computer(root / "alone", story.script, stack)
        pair = Pair(root, story.script, story.second == "host", stack)
        for computer in (alone, pair.desk):
            (computer.home / f"stop-at-{story.moment}").touch()
        stop_at(alone, story.moment, process := alone.start())
        send(process, story.signal)
        process.wait()
        assert alone.start().wait() == 0, alone.output

        later = story.moment + MOMENTS_PER_EPOCH
        if story.second == "ahead":
            (pair.second.home / f"stop-at-{later}").touch()
        first, *others = pair.start()
        stop_at(pair.desk, story.moment, first)
        send(first, signal.SIGKILL if story.second == "ahead" else story.signal)
        if story.second == "ahead":
            stop_at(pair.second, later, others[0])
        for other in others:
            send(other, signal.SIGKILL)
            other.wait()
        first.wait(100)
        if story.loses_files:
            shutil.rmtree(pair.second.project / "store")
        first, *others = pair.start()
        assert first.wait(100) == 0, pair.desk.output
        assert "passes through" not in pair.desk.output, pair.desk.output
        expected, found = alone.results(), pair.desk.results()
        assert found.pop("files") == expected.pop("files")
        torch.testing.assert_close(found, expected, rtol=0, atol=TOLERANCE)
        return "synchronous steps: sent" in pair.desk.output


if __name__ == "__main__":
    for seed in range(*map(int, sys.argv[1:])):
        folder = Path(tempfile.mkdtemp(prefix=f"restart-{seed}-"))
        story = Story.of(seed)
        try:
            print(seed, story[1:], "split" if play(story, folder) else "alone", flush=True)
            shutil.rmtree(folder)
        except Exception as error:
            print(seed, story[1:], f"DIFFERS, see {folder}: {str(error)[-300:]}", flush=True)
