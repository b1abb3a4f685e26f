"""The launcher's promises on Windows. tests/cli/test_run_join.py has those on Linux."""

from __future__ import annotations

import os
import subprocess
import sys
import venv
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from tests.helpers.ports import free_port
from tests.helpers.waiting import until
from thinwire.base.encryption import make_key_file
from thinwire.cli import main
from thinwire.cli.join.registry import Registry
from thinwire.errors import ConfigError
from thinwire.hub.journal import Journal
from thinwire.transport.listener import open_place

pytestmark = pytest.mark.skipif(sys.platform != "win32", reason="needs Windows")
THINWIRE = (sys.executable, "-m", "thinwire.cli")
ALONE = ("--join", "./run", "--machine", "0/1")
Start = Callable[..., "subprocess.Popen[str]"]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """Yields a function that starts `thinwire run`, which is killed in the end."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")

    def started(*words: str) -> subprocess.Popen[str]:
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        process = stack.enter_context(
            subprocess.Popen([*THINWIRE, "run", *words], text=True, **pipes)
        )
        stack.callback(process.kill)
        return process

    with ExitStack() as stack:
        yield started


def states(place: str = "run", machines: int = 1, key: str | None = None) -> list[str]:
    registry = Registry(open_place(place, key=key), machines)
    registry.open(0, None)
    registry.poll()
    return [each.state for _, each in sorted(registry.heartbeats(60).items())]


def stop() -> None:
    subprocess.run([*THINWIRE, "stop", "./run"], check=True, timeout=120)


@pytest.mark.parametrize(("given", "code"), [(0, 0), (7, 7), (-1073741819, 0xC0000005)])
def test_the_exit_code_is_the_commands(start: Start, given: int, code: int) -> None:
    assert start(*ALONE, sys.executable, "-c", f"import os; os._exit({given})").wait(60) == code
    assert states() == ["failed" if code else "finished"]


def test_a_program_that_is_missing_gets_one_line(start: Start) -> None:
    run = start(*ALONE, "./missing.py")
    assert "write `python ./missing.py`" in run.communicate(timeout=60)[1]
    assert run.returncode == 2


TREE = """
import os, subprocess, sys, time
print(os.getpid())
if depth := int(sys.argv[1]):
    flags = subprocess.CREATE_NEW_PROCESS_GROUP
    subprocess.Popen([sys.executable, __file__, str(depth - 1)], creationflags=flags)
if depth != 1:  # The last one is an orphan.
    time.sleep(600)
"""


@pytest.mark.parametrize("in_venv", [False, True])
def test_a_killed_launcher_leaves_no_process_behind(start: Start, in_venv: bool) -> None:
    Path("tree.py").write_text(TREE)
    python = sys.executable
    if in_venv:  # Its python.exe starts the real one, in a job of its own.
        venv.create("venv")
        python = r"venv\Scripts\python.exe"
    run = start(*ALONE, python, "tree.py", "2")
    first, _, last = (int(run.stdout.readline()) for _ in range(3))
    processes = [psutil.Process(first), psutil.Process(last)]
    run.kill()
    assert psutil.wait_procs(processes, timeout=20)[1] == []


SAVES = """
import json, os, signal, time
import torch

def handler(*_):
    got.append(os.getpid())

if __name__ == "__main__":
    got = []
    signal.signal(signal.SIGTERM, handler)
    batches = iter(torch.utils.data.DataLoader(range(100), num_workers=1))
    next(batches)
    folder = json.loads(os.environ["THINWIRE_RUN"])["join"]["launcher"]
    open(f"{folder}/trains.{os.getpid()}", "w").close()
    print("trains")
    while not got:
        time.sleep(0.01)
    time.sleep(3)
    print("saved", len(got), len(list(batches)))
"""


@pytest.mark.parametrize("through_batch_file", [False, True])
def test_a_stop_reaches_the_script_once_and_not_its_worker(start, through_batch_file) -> None:
    Path("saves.py").write_text(SAVES)
    python = f'@"{sys.executable}"'
    Path("job.bat").write_text(f'{python} saves.py\n{python} -c "import time; time.sleep(600)"\n')
    run = start(*ALONE, *([r".\job.bat"] if through_batch_file else [sys.executable, "saves.py"]))
    assert run.stdout.readline() == "trains\n"
    stop()
    assert run.communicate(timeout=60)[0] == "saved 1 99\n"
    assert (run.returncode, states()) == (0, ["stopped"])


@pytest.mark.parametrize("imports", ["time", "time, torch"])
def test_a_stop_ends_a_command_without_a_handler(start: Start, imports: str) -> None:
    run = start(*ALONE, sys.executable, "-c", f"import {imports}; print(); time.sleep(600)")
    run.stdout.readline()
    stop()
    assert (run.wait(60), states()) == (0, ["stopped"])


def test_a_listener_whose_command_fails_exits_and_its_port_stays(start: Start) -> None:
    at = f"127.0.0.1:{free_port()}"
    make_key_file(Path("key"))
    listen = ("--listen", at, "--key", "key", "--machine", "0/2", sys.executable, "-c")
    waits = "print(); input()"
    first = start(*listen, f"{waits}; 1 / 0")
    second = start("--join", at, "--key", "key", "--machine", "1/2", sys.executable, "-c", waits)
    second.stdout.readline()
    first.communicate("\n", 60)  # So nothing that stays behind holds its pipes.
    assert first.returncode == 1
    assert states(f"thinwire://{at}", 2, "key") == ["failed", "starting"]
    assert start(*listen, waits).stdout.readline() == "\n"
    assert states(f"thinwire://{at}", 2, "key") == ["starting", "starting"]


def test_cmd_takes_the_line_that_a_listener_prints_for_it(start: Start) -> None:
    port = free_port()
    options = ("--listen", f"127.0.0.1:{port}", "--join", "./my run", "--set", "late=0")
    listener = start(*options, sys.executable, "-c", "input()")
    asks = next(line for line in listener.stderr if "`thinwire invite" in line).split("`")[1]
    next(line for line in listener.stderr if "in cmd" in line)
    Path("thinwire.bat").write_text(f'@"{sys.executable}" -m thinwire.cli %*\n')
    if "'" in asks:  # These tests were started from PowerShell.
        asks = asks.replace("'", '"')
    invitation = subprocess.check_output(asks, shell=True, text=True).strip()
    prefix = listener.stderr.readline().strip().replace("...", invitation)
    Path("shows.py").write_text("import os; print(os.environ['THINWIRE_MACHINE'])")
    shown = subprocess.check_output(f'{prefix} "{sys.executable}" shows.py', shell=True, timeout=60)
    assert shown.strip() == b"1"


def test_a_script_reads_its_files_as_utf_8(start: Start) -> None:
    Path("text").write_text("Grüße", encoding="utf-8")
    run = start(*ALONE, sys.executable, "-c", "print(len(open('text').read()))")
    assert run.communicate(timeout=60)[0] == "5\n"


def test_a_hubs_journal_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="does not run on Windows"):
        Journal(tmp_path / "state")
    assert not (tmp_path / "state").exists()


def test_the_compiler_ends_with_a_killed_script(start: Start, monkeypatch) -> None:
    monkeypatch.setenv("NUMBA_CACHE_DIR", os.getcwd())
    program = (
        "from thinwire.kernels import meanwhile; compiler = meanwhile.Compiler(); "
        "compiler.compiled = lambda: False; "
        "compiler.attend(); print(compiler._process.pid); input()"
    )
    pipes = dict.fromkeys(("stdin", "stdout"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-c", program], **pipes) as script:
        compiler = psutil.Process(int(script.stdout.readline()))
        until(lambda: compiler.num_threads() > 1)
        script.kill()
    assert compiler.wait(20) == 1


@pytest.mark.parametrize(
    "words",
    [
        "run python train.py",
        "run --listen 7077 torchrun --standalone train.py",
        "hub --model-from model.pt --state state",
        "demo",
    ],
)
@pytest.mark.usefixtures("start")
def test_what_does_not_run_here_says_so_at_once(words: str, capsys) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(words.split())
    assert "does not run on Windows" in capsys.readouterr().err
    assert os.listdir() == []
