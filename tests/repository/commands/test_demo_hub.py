"""`make demo-hub` ends with an equal ledger, and leaves no process behind."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.helpers import forked
from thinwire.hub.endpoint import HubEndpoint

DEMO = ["-m", "bench.commands", "demo-hub"]


@pytest.mark.exhaustive
@pytest.mark.network
def test_the_demo_ends_with_an_equal_ledger(tmp_path: Path) -> None:
    out = tmp_path / "result.json"
    done = subprocess.run(
        [forked.python(), *DEMO, "--updates", "60", "--json", str(out)],
        cwd=tmp_path, capture_output=True, text=True, timeout=240, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr[-2000:]
    assert "applied: equal" in done.stdout
    # One line for each stage, and nothing of the workers' logs.
    assert [line.partition(":")[0] for line in done.stderr.splitlines()] == [
        "starting",
        "three workers",
        "worker-1 was killed; two workers train",
        "worker-1 is back; three workers train",
        "the hub was killed and is back; three workers train",
    ]
    result = json.loads(out.read_text())["results"][0]
    assert result["sent"] == result["acknowledged"] == result["applied"] >= 60
    # Each worker takes part in each stage that names it, however slowly it starts.
    assert len(result["updates"]) == 3
    assert min(result["updates"].values()) >= 3
    assert result["accuracy"] > 0.7
    assert result["bytes_down"] > 0


@pytest.mark.network
@pytest.mark.parametrize("updates", [0, 10], ids=["workers start", "workers train"])
@pytest.mark.parametrize("end", [signal.SIGINT, signal.SIGKILL])
@pytest.mark.exhaustive
def test_the_demo_ends_quietly_and_leaves_no_process(
    tmp_path: Path, end: int, updates: int
) -> None:
    log = tmp_path / "l.jsonl"
    command = [sys.executable, *DEMO, "--updates", "1000000"]
    with subprocess.Popen(
        [*command, "--log", str(log)], cwd=tmp_path, text=True, start_new_session=True,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    ) as process:  # fmt: skip
        assert process.stdout is not None
        try:
            first, _, address = process.stdout.readline().strip().rpartition(" ")
            assert first == "starting: a hub on"
            until = time.monotonic() + 120
            while HubEndpoint(address, patience=20.0).status()["applied"] < updates:
                assert time.monotonic() < until
                time.sleep(0.05)
        finally:
            # The whole foreground group hears Ctrl-C.
            (os.killpg if end == signal.SIGINT else os.kill)(process.pid, end)
        said, _ = process.communicate(timeout=30)  # Until no process holds the pipe.
    told = f"thinwire: interrupted; the log so far is {log}\n"
    assert said == (told if end == signal.SIGINT else "")
