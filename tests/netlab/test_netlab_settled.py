"""A settled round is held against the larger of wire time and coding time, with peers beside."""

from __future__ import annotations

import importlib
import re
from pathlib import Path

import pytest

import thinwire as tw
from tests.netlab.netlab_hosts import BENCH, NOTHING, left_behind, needs_root, popen


@pytest.fixture
def settled(monkeypatch):
    monkeypatch.syspath_prepend(str(BENCH))
    return importlib.import_module("settled")


@pytest.mark.parametrize(
    ("coding", "row"),
    [
        (0.1, "| 0.300 | 0.200 | 0.100 | 1.50 | <= 1.3 |"),
        (0.25, "| 0.300 | 0.200 | 0.250 | 1.20 | <= 1.3 |"),
    ],
)
def test_the_goal_uses_the_larger_of_wire_time_and_coding_time(settled, coding, row) -> None:
    shaped = [
        {"method": settled.OURS, "spans": [0.2, 0.3, 0.9], "interface": 2.5e6},
        {"method": "PowerSGD, rank 4", "spans": [0.5, 0.5], "interface": 1e6},
    ]
    lines = settled.tables(shaped, {"spans": [coding]}, 1e8)
    assert lines[2] == row
    assert lines[-2:] == [
        "| thinwire | 0.30 | 0.20 to 0.90 | 2.50 | 3 rounds |",
        "| PowerSGD, rank 4 | 4.00 | 4.00 to 4.00 | 8.00 | 2 steps; a step x 8 |",
    ]


def test_methods_run_the_exchange_that_their_name_says(settled) -> None:
    methods, default = settled.METHODS, tw.qsparse_local_sgd()
    assert methods[settled.OURS]["exchange"] == default["exchange"]
    assert methods[settled.OURS]["compressor"] == default["compressor"].in_round(1000)
    for word, kind in (("server", tw.Server), ("gather", tw.Gather), ("ring", tw.Ring)):
        assert {type(m["exchange"]) for name, m in methods.items() if word in name} == {kind}


@needs_root
@pytest.mark.exhaustive
@pytest.mark.network
def test_each_method_is_timed_and_its_bytes_are_counted(tmp_path: Path) -> None:
    pytest.importorskip("torchft")
    results = tmp_path / "R.md"
    options = "--hosts", 2, "--params", 480_000, "--seconds", 0, "--runs", tmp_path
    with popen(BENCH / "settled.py", *options, "--results", results) as process:
        out, err = process.communicate(timeout=300)
    assert process.returncode == 0, err
    assert out == results.read_text()
    rows = re.findall(r"^\| (.+?) \| ([\d.]+) \| .* to .* \| ([\d.]+) \|", out, re.MULTILINE)
    seconds, MB = ({row[0]: float(row[n]) for row in rows} for n in (1, 2))
    # 480,000 float32 with headers; 5 % of them in a byte each; 8 x 12 x 400 float32 for each rank.
    assert 1.92 < MB["torchft DiLoCo"] < 2.2
    assert seconds["torchft DiLoCo"] >= 0.15
    assert 0.02 <= MB["thinwire"] <= 0.06
    assert 0.61 < MB["PowerSGD, rank 4"] < 0.8
    assert 0.15 < MB["PowerSGD, rank 1"] < 0.3
    assert left_behind(process.pid, results) == NOTHING
