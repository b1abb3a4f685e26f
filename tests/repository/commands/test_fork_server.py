"""Processes forked from a server print their own errors, and none if the launcher is killed."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.network

JOBS = """
import time

def sleep(pipe):
    time.sleep(600)

def talk(pipe):
    while True:
        pipe.send("hello")

def fail(pipe):
    raise EOFError("of the job")
"""
LAUNCHER = """
import multiprocessing, os, signal, time
from multiprocessing import reduction

import served_jobs as jobs
from bench.commands.forking import ForkingLauncher
from thinwire.cli.launcher import wait_for

def die(*_):
    os.kill(os.getpid(), signal.SIGKILL)

launcher = ForkingLauncher()
reader, writer = multiprocessing.Pipe(duplex=False)
launcher.fork_from_server(jobs.sleep, writer)
"""
MOMENTS = {
    "it asks the server for a process": """
reduction.sendfds = die
launcher.fork_from_server(jobs.sleep, writer)
""",
    "the process waits for its job": """
send = reduction.sendfds
reduction.sendfds = lambda *arguments: die(send(*arguments))
launcher.fork_from_server(jobs.sleep, writer)
""",
    # The pipes of a killed process close one after the other. Here the pause between two is long.
    "the process writes to it": """
launcher.fork_from_server(jobs.talk, writer)
reader.recv()
reader.close()
time.sleep(0.02)
die()
""",
}


def run(folder, program):
    """Returns the exit code and all output, once no process that could print is left."""
    (folder / "served_jobs.py").write_text(JOBS)
    done = subprocess.run(
        [sys.executable, "-c", LAUNCHER + program], cwd=folder, text=True, timeout=120,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False,
    )  # fmt: skip
    return done.returncode, done.stdout


@pytest.mark.exhaustive
@pytest.mark.parametrize("moment", MOMENTS)
def test_nothing_is_printed_if_the_launcher_is_killed_while(moment, tmp_path):
    assert run(tmp_path, MOMENTS[moment]) == (-9, "")


@pytest.mark.exhaustive
def test_an_error_of_the_job_is_printed(tmp_path):
    program = """
process = launcher.fork_from_server(jobs.fail, writer)
wait_for([process])
launcher.close()
print("exit code", process.poll())
"""
    code, said = run(tmp_path, program)
    assert code == 0
    assert said.endswith("EOFError: of the job\nexit code 1\n")
