"""The plan's benchmark runs rounds on a line with delay, and prints its table."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.netlab.netlab_hosts import NOTHING, left_behind, needs_relay, popen


@needs_relay
@pytest.mark.network
@pytest.mark.exhaustive
def test_a_line_is_measured_and_printed_beside_its_plan(tmp_path: Path) -> None:
    given = "--params", 1_000_000, "--line", "2:20mbit,10ms"
    with popen("-m", "bench.netlab.plan_lines", *given) as process:
        out, err = process.communicate(timeout=600)
    assert process.returncode == 0, err
    (row,) = (line for line in out.splitlines() if line.startswith("| 2 |"))
    cells = row.strip("| ").split(" | ")
    assert cells[:4] == ["2", "20 Mbit/s", "20 ms", "0 %"]
    transfer, measured = float(cells[5]), float(cells[9])
    assert measured >= transfer > 0
    assert left_behind(process.pid, tmp_path) == NOTHING
