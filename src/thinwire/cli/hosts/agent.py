"""Runs on a host: updates its copy of the working folder, and runs one thinwire command there.

A *host* is a machine of `--hosts`. remote.py starts this agent there through `ssh`, and talks to it
over stdin and stdout; messages.py has the order of the messages.
The command ends when the connection does, so that no process is left behind.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import threading
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import IO, Any

import psutil

from thinwire.base.files import NoLocks, lock
from thinwire.base.platforms import native, signals_named
from thinwire.base.platforms.overlay import can_cover, covered_command
from thinwire.cli.hosts.checks import count_gpus, failures_to_reach
from thinwire.cli.hosts.messages import (
    Compare,
    Contents,
    Echo,
    Environment,
    Examine,
    Failure,
    Gathered,
    Greeting,
    Inventory,
    Reach,
    Ready,
    Start,
    Stop,
    Survey,
    Transfer,
    read_message,
    write_message,
)
from thinwire.cli.hosts.mirror import Mirror
from thinwire.cli.hosts.paths import outermost
from thinwire.cli.hosts.variables import without_trackers
from thinwire.cli.line import examined_lines
from thinwire.errors import ConfigError
from thinwire.version import __version__

KILL_TIMEOUT = 30.0
"""Seconds that an interrupted command has to store its state, once nobody is waiting for it."""


def host_agent() -> int:
    """Serve `--hosts` on this machine. `ssh` runs this command."""
    # Python cannot exit while a thread is reading `sys.stdin` itself.
    requests = open(sys.stdin.fileno(), "rb", closefd=False)  # noqa: SIM115
    answers = sys.stdout.buffer
    program = Path(sys.argv[0]).absolute()
    # This is what activating the environment would do.
    folders = [str(Path(sys.executable).parent), str(program.parent), os.environ.get("PATH", "")]
    os.environ["PATH"] = os.pathsep.join(folders)
    write_message(answers, Greeting(__version__, str(program)))
    survey = read_message(requests)
    if not isinstance(survey, Survey):
        return 0
    try:
        mirror = Mirror(survey.folder, Contents(*survey.contents))
        with ExitStack() as stack:
            lock_file = stack.enter_context(mirror.sibling(".lock").open("a+"))
            _take_lock(lock_file)
            scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="thinwire-")))
            (mirror.folder / survey.working_folder).mkdir(parents=True, exist_ok=True)
            os.chdir(mirror.folder / survey.working_folder)
            # The other machine writes to the folders that it shares, so this one must not.
            shared = [Path(probe).parent for probe in survey.probes if os.path.exists(probe)]
            covered = [folder for folder in shared if _can_cover(folder, mirror, scratch)]
            uncovered = [str(folder) for folder in shared if folder not in covered]
            write_message(answers, _inventory(mirror, survey, uncovered))
            if (start := _prepare(mirror, requests, answers)) is None:
                return 0
            overlays = outermost(folder.resolve() for folder in covered)
            command = covered_command([str(program), *start.arguments], overlays, scratch)
            variables = _variables(Environment(*start.environment), scratch)
            return _run(command, variables, requests, lock_file)
    except (OSError, tarfile.TarError, ConfigError) as error:
        with suppress(OSError):
            write_message(answers, Failure(str(error)))
        return 1


def _take_lock(file: IO[str]) -> None:
    """Ends an earlier agent of the same copy, which has not noticed that its connection is dead.

    The file's first line has that agent's ID. Its second line identifies the agent's command, which
    may have outlived it, and would keep training an earlier run.
    """
    file.seek(0)
    agent, _, command = file.read().partition("\n")
    with suppress(ValueError, psutil.Error):
        pid, created_at = command.split()
        if psutil.Process(int(pid)).create_time() == float(created_at):
            native.end_apart(int(pid), is_running=True, at_once=True)
    with suppress(NoLocks):
        if not lock(file.fileno()):
            with suppress(ValueError, psutil.Error):
                psutil.Process(int(agent)).terminate()
            lock(file.fileno(), wait=True)
    file.truncate(0)
    print(os.getpid(), file=file, flush=True)


def _can_cover(folder: Path, mirror: Mirror, scratch: Path) -> bool:
    has_copy = mirror.folder.resolve().is_relative_to(folder.resolve())
    return not has_copy and can_cover(folder.resolve(), scratch)


def _inventory(mirror: Mirror, survey: Survey, shared_folders: list[str]) -> Inventory:
    missing = [path for path in survey.paths if not _has_content(Path(path).expanduser())]
    has_program = not survey.program or shutil.which(survey.program) is not None
    unlisted = mirror.unlisted_paths()
    folder = str(mirror.folder)
    return Inventory(folder, mirror.wanted(), unlisted, missing, has_program, shared_folders)


def _has_content(path: Path) -> bool:
    return path.is_file() or any(files for _, _, files in os.walk(path, followlinks=True))


def _prepare(mirror: Mirror, requests: IO[bytes], answers: IO[bytes]) -> Start | None:
    """Answers all messages before `Start`; returns None if the connection ends instead."""
    while True:
        request = read_message(requests)
        if isinstance(request, Compare):
            write_message(answers, Gathered([mirror.add_files(request.files)]))
        elif isinstance(request, Transfer):
            mirror.set_aside(request.outdated_paths)
            mirror.receive(requests, request.equal_files)
            write_message(answers, Ready())
        elif isinstance(request, Echo):
            requests.read(request.size)
            write_message(answers, Echo(request.answer_size), os.urandom(request.answer_size))
        elif isinstance(request, Reach):
            write_message(answers, Gathered([count_gpus(), failures_to_reach(request.targets)]))
        elif isinstance(request, Examine):
            gather = partial(_gather, requests, answers)
            examined_lines(gather, request.number, request.first, request.name, measures=False)
        else:
            return request if isinstance(request, Start) else None


def _gather(requests: IO[bytes], answers: IO[bytes], _: str, value: Any) -> list[Any]:
    """Sends this host's value, and returns those of all machines."""
    write_message(answers, Gathered([value]))
    if not isinstance(gathered := read_message(requests), Gathered):
        raise ConnectionError("the connection has ended")
    return [*gathered.values]


def _variables(environment: Environment, scratch: Path) -> dict[str, str]:
    """Returns all environment variables of the command."""
    merged = {**environment.defaults, **os.environ, **environment.values}
    variables = {name: value for name, value in merged.items() if value is not None}
    # PYTHONPATH comes before an editable installation, which leads to another copy of the project.
    folders = [*map(os.path.abspath, environment.import_folders), os.environ.get("PYTHONPATH")]
    if python_path := os.pathsep.join(filter(None, folders)):
        variables["PYTHONPATH"] = python_path
    variables["PWD"] = os.getcwd()
    variables["PYTHONUNBUFFERED"] = "1"
    return without_trackers(variables, scratch)


def _run(
    words: list[str], variables: dict[str, str], requests: IO[bytes], lock_file: IO[str]
) -> int:
    """Runs the command, and returns its exit code as a shell would."""
    command = native.start_apart(
        words, env=variables, stdin=subprocess.DEVNULL, stderr=subprocess.STDOUT
    )
    print(command.pid, psutil.Process(command.pid).create_time(), file=lock_file, flush=True)
    # After a hangup the connection ends, and this process must still be there to end the command.
    for number in signals_named("SIGHUP"):
        signal.signal(number, signal.SIG_IGN)
    threading.Thread(target=_follow, args=(requests, command), daemon=True).start()
    try:
        code = command.wait()
    finally:
        _end(command)
    return code if code >= 0 else 128 - code


def _follow(requests: IO[bytes], command: subprocess.Popen[bytes]) -> None:
    """Ends the command when told to, or when the connection ends.

    `Stop` interrupts it, and a second `Stop` or the connection's end then kills it at once. Without
    a `Stop`, the connection's end interrupts it, and kills it after `KILL_TIMEOUT`.
    """
    is_interrupted = isinstance(read_message(requests), Stop)
    if is_interrupted:
        command.send_signal(signal.SIGINT)
        read_message(requests)
    _end(command, 0.0 if is_interrupted else KILL_TIMEOUT)


def _end(command: subprocess.Popen[bytes], timeout: float = KILL_TIMEOUT) -> None:
    """Interrupts the command if it still runs, and then kills whatever it has left."""
    command.send_signal(signal.SIGINT)
    with suppress(subprocess.TimeoutExpired):
        command.wait(timeout)
    native.end_apart(command.pid, is_running=command.poll() is None, at_once=True)
