"""What the manual tells a user of Windows to test, and the commands that need no run."""

from __future__ import annotations

import pytest

from tests.helpers.waiting import until
from tests.integration.wine.computers import ROOT, Computer


@pytest.mark.parametrize(
    ("folder", "skipped"),
    [("compatibility/golden", 1), ("base/platforms", 0), ("transport/peers", 0)],
)
def test_the_tests_pass_on_windows(windows: Computer, folder: str, skipped: int) -> None:
    tests = windows.path(ROOT / "tests" / folder)
    pytest_run = windows.python("-m", "pytest", "-p", "no:cacheprovider", "-rs", "-v", tests)
    assert pytest_run.wait(1200) == 0, pytest_run.output
    assert pytest_run.output.count("SKIPPED") == skipped  # That is the test of a hub.


def test_the_survivors_of_a_listener_keep_training_on_windows(windows: Computer) -> None:
    tests = windows.path(ROOT / "tests" / "sync" / "connect" / "test_run_survivors.py")
    options = "-p", "no:cacheprovider", "-k", "obey_commands"
    pytest_run = windows.python("-m", "pytest", *options, tests)
    assert pytest_run.wait(1200) == 0, pytest_run.output


COUNTS = """
import signal, time
got = []
signal.signal(signal.SIGINT, lambda *_: got.append(1))
print("waits")
while not got:
    time.sleep(0.01)
time.sleep(2)
print("saved", len(got))
"""


def test_ctrl_c_reaches_the_script_once_and_lets_it_save(windows: Computer) -> None:
    windows.write("counts.py", COUNTS)
    run = windows.run(["--join", "./run", "--machine", "0/1"], ["counts.py"])
    until(lambda: "waits" in run.output, 60)
    run.press_ctrl_c()
    assert run.wait(60) == 130
    assert "saved 1\n" in run.output


def test_plan_times_the_compression(windows: Computer) -> None:
    job = "--params 2M --step-time 1s --steps 300 --workers 2 --bandwidth 20mbit"
    assert "coding: measured on this machine" in windows.ask(
        "plan", "--join", "listener", *job.split()
    )


def test_doctor_tests_a_folder(windows: Computer) -> None:
    (windows.folder / "shared").mkdir()
    assert "conditional" in windows.ask("doctor", "./shared")
