"""A worker whose process forks, as a DataLoader with workers does at every epoch, goes on."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.hub.live_hub import live


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.network
def test_no_forked_child_stops_its_parent_or_makes_it_print(tmp_path: Path) -> None:
    with live(tmp_path) as hub:
        done = subprocess.run(
            [sys.executable, "-m", "tests.hub.forking_worker", f"127.0.0.1:{hub.port}"],
            capture_output=True, text=True, timeout=150, check=False,
        )  # fmt: skip
        # The parent's two lines, and none of a child.
        begins, ends = done.stderr.splitlines()
        assert begins.startswith("thinwire: a hub's workers train 47 parameters")
        assert ends.startswith("thinwire: training ended after 13 rounds")
        *goes_on, trains, joins, told = done.stdout.splitlines()
        # Every update was answered, and on the connection of the first.
        assert goes_on == ["dropped: 2", "ended: 3", "process: 4", "killed: 5", "loaded: 12"]
        assert told == "told: 13"
        assert hub.state.applied == 13
    assert trains.startswith("TransportError: worker 'parent' joined the hub in process ")
    assert '"spawn"' in joins
    assert joins.startswith("ConfigError: process ")
