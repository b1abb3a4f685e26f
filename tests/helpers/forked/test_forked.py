"""A forked program is started and ends as a new one does, so no test passes by the fork."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from tests.helpers import forked

pytestmark = [pytest.mark.network, pytest.mark.xdist_group("forked")]
PROGRAM = """
import atexit, os, sys
atexit.register(print, "at exit")
print(__name__, sys.argv[1:], os.getcwd(), os.environ["WORD"], input())
"""


@pytest.mark.parametrize(
    "end", ["", "sys.exit(3)", "1 / 0", "raise KeyboardInterrupt", "os.kill(os.getpid(), 9)"]
)
def test_a_fork_prints_and_ends_as_a_new_python_does(end: str, tmp_path) -> None:
    def ended(python: str) -> tuple[int, str, list[str]]:
        done = subprocess.run(
            [python, "-u", "-c", PROGRAM + end, "a b"], input="line", cwd=tmp_path, text=True,
            env=os.environ | {"WORD": "word"}, capture_output=True, timeout=60, check=False,
        )  # fmt: skip
        # Triton reports its objects as leaks if they are frozen, as the server's are.
        errors = done.stderr.partition("nanobind: leaked")[0]
        return done.returncode, done.stdout, errors.splitlines()[-1:]

    assert ended(forked.python()) == ended(sys.executable)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_signal_to_the_command_ends_the_fork(number: int) -> None:
    command = [forked.python(), "-u", "-c", "import time; print(); time.sleep(120)"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as program:
        program.stdout.readline()
        program.send_signal(number)
        program.communicate(timeout=60)  # The pipe stays open while the fork lives.
    assert program.returncode == -number


def test_forks_draw_different_random_numbers() -> None:
    command = [forked.python(), "-c", "import torch; print(torch.rand(4))"]
    assert subprocess.check_output(command) != subprocess.check_output(command)
