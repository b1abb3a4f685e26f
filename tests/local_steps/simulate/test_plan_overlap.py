"""What a plan recommends while rounds are on their way keeps machines busy, and code makes it."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

import thinwire as tw
from thinwire.base.link import Link
from thinwire.cli import main
from thinwire.local_steps.simulate.plan import (
    SHARE,
    Coding,
    Job,
    advice,
    costs,
    options,
    overlapped,
)

JOBS = [
    Job(10_000_000, 0.5, 8, Link(1e8, 0.01)),
    Job(1_100_000_000, 0.8, 16, Link(2e8, 0.04)),
    Job(1_860_000, 0.014, 4, Link(5e7, 0.001), coding={o.name: Coding(3e-9) for o in options()}),
    Job(10_000_000, 0.5, 8, Link(1e8, 0.01), shards=4),
]


@pytest.mark.exhaustive
@pytest.mark.parametrize("job", JOBS, ids=lambda job: f"{job.params} {job.workers}")
@pytest.mark.slow
def test_machines_are_busy_with_fewer_local_steps_than_where_they_wait(job: Job) -> None:
    found = costs(job)
    beside = overlapped(job, found)
    assert beside is not None
    assert beside.utilisation > 0.97
    assert SHARE * beside.late <= beside.H <= max(SHARE, advice(job, found)[1])
    made = eval(f"dict({beside.code})", {"tw": tw})
    assert (made["H"], made["late"], made.get("fragments", 1)) == (
        beside.H, beside.late, beside.fragments,
    )  # fmt: skip
    assert made.get("compressor", tw.Identity()) == beside.option.preset["compressor"]
    assert made["exchange"] == beside.option.preset["exchange"]


def test_where_nothing_waits_nothing_is_late() -> None:
    fast = replace(JOBS[0], link=Link(1e12, 1e-6), step=10.0)
    assert overlapped(fast, costs(fast)) is None
    slow = replace(JOBS[0], link=Link(1e3, 1.0), step=0.01)
    assert overlapped(slow, costs(slow)) is None


def test_overlap_does_not_hide_the_evening() -> None:
    job = replace(JOBS[0], tokens=128)
    beside = overlapped(job, costs(job))
    assert (beside.H, beside.utilisation) == (36, pytest.approx(0.9, abs=0.005))


def test_the_command_has_the_line_to_write_and_the_file_its_parts(tmp_path, capsys) -> None:
    file = tmp_path / "plan.json"
    job = "--params 1e7 --step-time 0.5 --workers 8 --bandwidth 100mbit --latency 10ms"
    with pytest.raises(SystemExit) as stop:
        main(["plan", *job.split(), "--no-coding", "--json", str(file)])
    assert not stop.value.code
    told = json.loads(file.read_text())["overlapped"]
    out = capsys.readouterr().out
    assert told["code"] in out
    assert f"late={told['late']}" in told["code"]
    assert (
        f"H = {told['H']}. Each round travels during the next {told['late']} local step"
        in " ".join(out.split())
    )
