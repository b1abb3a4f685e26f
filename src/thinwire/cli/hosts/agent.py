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
import threading
from contextlib import suppress
from pathlib import Path
from typing import IO

import psutil

from thinwire.base.files import NoLocks, lock
from thinwire.base.platforms import native
from thinwire.cli.hosts.messages import (
    Echo,
    Failure,
    Greeting,
    Inventory,
    Ready,
    Start,
    Stop,
    Survey,
    Transfer,
    read_message,
    write_message,
)
from thinwire.cli.hosts.mirror import Mirror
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
        mirror = Mirror(survey.folder, survey.files)
        with mirror.sibling(".lock").open("a+") as lock_file:
            _take_lock(lock_file)
            os.chdir(mirror.folder)
            start = _prepare(mirror, survey, requests, answers)
            return 0 if start is None else _run(program, start, requests)
    except (OSError, tarfile.TarError) as error:
        with suppress(OSError):
            write_message(answers, Failure(str(error)))
        return 1


def _take_lock(file: IO[str]) -> None:
    """Ends an earlier agent of the same copy, which has not noticed that its connection is dead."""
    with suppress(NoLocks):
        if not lock(file.fileno()):
            file.seek(0)
            with suppress(ValueError, psutil.Error):
                psutil.Process(int(file.read())).terminate()
            lock(file.fileno(), wait=True)
    file.truncate(0)
    print(os.getpid(), file=file, flush=True)


def _prepare(
    mirror: Mirror, survey: Survey, requests: IO[bytes], answers: IO[bytes]
) -> Start | None:
    """Answers all messages before `Start`; returns None if the connection ends instead."""
    missing = [path for path in survey.paths if not os.path.exists(path)]
    has_program = not survey.program or shutil.which(survey.program) is not None
    inventory = Inventory(
        str(mirror.folder), mirror.wanted(), mirror.unlisted_paths(), missing, has_program
    )
    write_message(answers, inventory)
    while True:
        request = read_message(requests)
        if isinstance(request, Transfer):
            old_folder = mirror.set_aside(request.removed_paths)
            mirror.receive(requests)
            write_message(answers, Ready(str(old_folder)))
        elif isinstance(request, Echo):
            requests.read(request.size)
            write_message(answers, Echo(request.answer_size), os.urandom(request.answer_size))
        else:
            return request if isinstance(request, Start) else None


def _run(program: Path, start: Start, requests: IO[bytes]) -> int:
    """Runs the command, and returns its exit code as a shell would."""
    command = native.start_apart(
        [str(program), *start.arguments],
        env={**os.environ, "PYTHONUNBUFFERED": "1", **start.variables},
        stdin=subprocess.DEVNULL,
        stderr=subprocess.STDOUT,
    )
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
