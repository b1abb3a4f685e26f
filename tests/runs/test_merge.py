"""A run in several logs is one run: resumed, written by several ranks, or copied."""

from __future__ import annotations

import fcntl
import json
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import torch

import thinwire as tw
from tests.runs.run_cases import own_lines
from thinwire.runs import Run, read_runs

EACH, WORKERS, EVERY = 100, 4, 8
"""Bytes of a worker's update, workers, and steps between two evaluations, in `log` below."""


def log(
    file: Path,
    steps: range,
    *,
    counted: int = 0,
    at: float = 0.0,
    marked: bool = False,
    own_steps: bool = True,
    rounds: bool = True,
    tests: bool = True,
    end: str = "done",
    seed: int | None = 0,
    rank: int | None = None,
    loss: float = 1.0,
    settings: dict[str, Any] | None = None,
) -> Path:
    """Writes the log of one start of a program, with rounds of 4 steps.

    Args:
        file: where.
        steps: those that it took.
        counted: steps whose bytes its counts had from the start: 0 where they start again.
        at: hours after midnight at which it began.
        marked: whether the log says that it goes on.
        own_steps: whether its rounds have the run's steps, and not its own.
        rounds: whether it has round lines.
        tests: whether it has evaluations.
        end: its status; "" for none.
        seed: of the run.
        rank: that its rounds name.
        loss: at step 1.
        settings: of the run.
    """
    when = datetime(2026, 1, 1, tzinfo=UTC) + timedelta(hours=at)
    lines: list[dict[str, Any]] = [
        {"event": "start", "t": 0.0, "task": "sums", "method": "Q", "seed": seed, "parameters": 10,
         "settings": settings or {"workers": WORKERS}, "time": f"{when:%Y-%m-%dT%H:%M:%S%z}"}
    ]  # fmt: skip
    if marked:
        lines.append({"event": "resumed", "t": 0.0, "step": steps.start})
    for step in range(steps.start + 1, steps.stop + 1):
        t, done = float(step - steps.start), step - steps.start + counted
        if rounds and step % 4 == 0:
            of_class = dict.fromkeys(("header", "index", "scale", "value"), EACH // 4 * (done // 4))
            place = {"step": step if own_steps else step - steps.start, "round": step // 4 - 1}
            line = {"event": "round", "t": t, **place, "local_steps": 4, "uplink": EACH, **of_class}
            lines.append(line | ({} if rank is None else {"rank": rank}))
        if tests and step % EVERY == 0:
            uplink = WORKERS * EACH * (done // 4)
            lines.append({"event": "evaluation", "t": t, "step": step, "uplink": uplink,
                          "seconds": float(done), "loss": loss / step})  # fmt: skip
    if end:
        lines.append({"event": "end", "t": 999.0, "status": end})
    file.parent.mkdir(exist_ok=True)
    file.write_text("".join(json.dumps(line) + "\n" for line in lines))
    return file


def steps(run: Run, kind: str = "rounds") -> list[int]:
    return [line["step"] for line in getattr(run, kind)]


def whole(run: Run, last: int) -> None:
    """Checks that a run has each step once, in order, and counts from its very beginning."""
    assert not run.rounds or steps(run) == list(range(4, last + 1, 4))
    assert steps(run, "evaluations") == list(range(EVERY, last + 1, EVERY))
    assert [x["uplink"] for x in run.evaluations] == [x["step"] * EACH for x in run.evaluations]
    assert [x["seconds"] for x in run.evaluations] == steps(run, "evaluations")
    assert [x["header"] for x in run.rounds] == [step * EACH // 16 for step in steps(run)]
    times = [line["t"] for line in run.rounds]
    assert times == sorted(times)


RESUMED: dict[str, dict[str, Any]] = {
    "counts start again": {},
    "counts go on": {"counted": 20},
    "the log says so": {"marked": True},
    "evaluations alone": {"rounds": False},
    "evaluations alone, counts go on": {"rounds": False, "counted": 20},
    "rounds with steps of their own": {"own_steps": False},
    "one more test": {"steps": range(20, 24)},
}


@pytest.mark.parametrize("how", RESUMED)
@pytest.mark.parametrize("ended", [20, 24, 27, 40])
def test_a_resumption_in_a_second_file_is_the_same_run(
    how: str, ended: int, tmp_path: Path
) -> None:
    more = {"steps": range(20, 64), **RESUMED[how]}
    rounds = more.get("rounds", True)
    log(tmp_path / "b.jsonl", range(ended), end="", rounds=rounds)
    log(tmp_path / "a.jsonl", at=1, **more)
    (run,), notes = read_runs([tmp_path])
    whole(run, more["steps"].stop)
    assert run.status == "done"
    assert "b.jsonl continues in a.jsonl." in notes[0]
    again = "counted" not in more
    assert [("started at 0 again" in note) for note in notes[1:]] == [True] * again


def test_a_folder_of_several_resumptions_is_one_run(tmp_path: Path) -> None:
    """Each goes on from a snapshot before the end of the last; one died before its first round."""
    parts = [range(30), range(20, 50), range(40, 41), range(40, 90), range(20, 100)]
    for number, part in enumerate(parts):
        log(tmp_path / f"run-{number + 8}.jsonl", part, at=number, end="", marked=number > 0)
    (run,), notes = read_runs([tmp_path])
    whole(run, 100)
    assert "run-8.jsonl continues in run-9.jsonl, run-10.jsonl, run-11.jsonl, 1 more." in notes[-2]


def test_logs_of_a_run_that_stand_one_behind_another_are_one_run(tmp_path: Path) -> None:
    first = log(tmp_path / "a", range(30), end="").read_bytes()[:-9]  # It died in mid-line.
    second = log(tmp_path / "b", range(20, 64), at=1).read_bytes()
    (tmp_path / "all.jsonl").write_bytes(first + second)
    (run,), notes = read_runs([tmp_path / "all.jsonl"])
    whole(run, 64)
    assert "cut short" in notes[0]


def test_a_file_that_was_gone_on_with_has_counts_that_never_start_again(tmp_path: Path) -> None:
    lines = log(tmp_path / "a.jsonl", range(20), end="").read_text().splitlines()
    _, *more = log(tmp_path / "b", range(20, 64), marked=True).read_text().splitlines()
    (tmp_path / "a.jsonl").write_text("\n".join([*lines, *more]))
    (run,), notes = read_runs([tmp_path / "a.jsonl"])
    whole(run, 64)
    assert notes == [
        "These counts started at 0 again at a resume, so their earlier totals are added: "
        "uplink, seconds in a.jsonl after step 20."
    ]


def test_a_resumption_without_what_was_before_is_a_run_that_begins_there(tmp_path: Path) -> None:
    (run,), notes = read_runs([log(tmp_path / "b.jsonl", range(20, 64), counted=20)])
    assert steps(run)[0] == 24
    assert run.evaluations[0]["uplink"] == 24 * EACH
    assert notes == []


def test_two_runs_of_one_seed_stay_two(tmp_path: Path) -> None:
    log(tmp_path / "a.jsonl", range(64))
    log(tmp_path / "b.jsonl", range(40), at=1, loss=2.0)
    log(tmp_path / "c.jsonl", range(64), at=2, loss=3.0, rounds=False)
    runs, notes = read_runs([tmp_path])
    assert [steps(run, "evaluations")[-1] for run in runs] == [64, 40, 64]
    assert notes == []


def test_a_resumption_finds_its_own_among_runs_of_one_seed(tmp_path: Path) -> None:
    log(tmp_path / "a.jsonl", range(64))
    log(tmp_path / "b.jsonl", range(30), at=1, loss=2.0, end="")
    log(tmp_path / "c.jsonl", range(20, 40), at=2, loss=2.0)
    log(tmp_path / "d.jsonl", range(20, 40), at=2, seed=5)
    runs, _ = read_runs([tmp_path])
    assert [(run.seed, steps(run)[-1]) for run in runs] == [(0, 64), (0, 40), (5, 40)]
    whole(runs[1], 40)


def test_a_run_that_goes_on_for_more_steps_than_were_asked_for_is_one(tmp_path: Path) -> None:
    log(tmp_path / "a.jsonl", range(40), settings={"steps": 40})
    log(tmp_path / "b.jsonl", range(40, 64), settings={"steps": 64}, at=1)
    (run,), _ = read_runs([tmp_path])
    whole(run, 64)
    assert run.settings == {"steps": 64}


def test_two_ways_to_go_on_from_one_snapshot_are_two_runs(tmp_path: Path) -> None:
    log(tmp_path / "a.jsonl", range(40), settings={"lr": 1})
    for number, lr in enumerate((2, 3)):
        log(tmp_path / f"b{lr}.jsonl", range(40, 64), settings={"lr": lr}, at=1 + number)
    runs, _ = read_runs([tmp_path])
    assert [run.settings["lr"] for run in runs] == [2, 3]
    for run in runs:
        whole(run, 64)


@pytest.mark.parametrize("name", ["{}.jsonl", "rank{}.jsonl", "run.{}.jsonl"])
@pytest.mark.parametrize("own_seeds", [False, True])
def test_the_logs_of_several_ranks_are_one_run(name: str, own_seeds: bool, tmp_path: Path) -> None:
    for rank in (2, 0, 1):
        log(
            tmp_path / name.format(rank),
            range(64),
            rank=rank,
            loss=1.0 + rank,
            seed=rank * own_seeds,
        )
    (run,), (note,) = read_runs([tmp_path])
    whole(run, 64)
    assert run.evaluations[0]["loss"] == 1 / 8
    first = name.format(0)
    assert f"first rank's is read: {first}, not {name.format(1)}, {name.format(2)}." in note


def test_ranks_of_old_logs_are_told_from_runs_by_their_names_or_by_time(tmp_path: Path) -> None:
    for n in (0, 1):
        log(tmp_path / "named" / f"rank{n}.jsonl", range(64), loss=1.0 + n)
        log(tmp_path / "at once" / f"{n}.jsonl", range(64), loss=1.0 + n, at=n / 3600)
        log(tmp_path / "seeds" / f"rank{n}.jsonl", range(64), loss=1.0 + n, seed=n)
    counts = {f: len(read_runs([tmp_path / f])[0]) for f in ("named", "at once", "seeds")}
    assert counts == {"named": 1, "at once": 1, "seeds": 2}


def test_resumed_logs_of_several_ranks_are_one_run(tmp_path: Path) -> None:
    for rank in (1, 0):
        log(tmp_path / f"a{rank}.jsonl", range(30), rank=rank, tests=rank == 0, end="")
        log(tmp_path / f"b{rank}.jsonl", range(20, 64), rank=rank, tests=rank == 0, at=1)
    (run,), _ = read_runs([tmp_path])
    whole(run, 64)


def test_a_backup_of_a_log_is_no_second_run(tmp_path: Path) -> None:
    text = log(tmp_path / "a.jsonl", range(64)).read_text()
    (tmp_path / "backup").mkdir()
    (tmp_path / "backup" / "a.jsonl").write_text(text[:-900])
    (run,), notes = read_runs([tmp_path])
    whole(run, 64)
    assert "Copies of other logs, which are left out: backup/a.jsonl of " in notes[-1]


def losses(runs: Sequence[Run]) -> list[list[float]]:
    return [[line["loss"] for line in run.evaluations] for run in runs]


def test_seconds_that_restart_far_above_0_are_added_whole(tmp_path: Path) -> None:
    for first, seconds in ((0, (5.0, 6.0)), (20, (4.5, 5.0))):
        with tw.RunLog("a", 0, {}, tmp_path / "a.jsonl", from_step=first or None) as lines:
            for step, t in zip((first + 10, first + 20), seconds, strict=True):
                lines.write("evaluation", step=step, seconds=t, loss=1.0)
    (run,), _ = read_runs([tmp_path])
    assert [line["seconds"] for line in run.evaluations] == [5.0, 6.0, 10.5, 11.0]


def test_epochs_that_start_again_go_on(tmp_path: Path) -> None:
    """Logs whose evaluations say no step, of loops that count epochs from the beginning."""
    start, *_ = own_lines()
    for first in (0, 1):
        file = tmp_path / f"{first}.jsonl"
        rows = [start]
        for at, epochs in ((0, 3), (24, 2)):
            if at:
                rows.append(json.dumps({"event": "resumed", "t": 0, "step": at}))
            for n in range(epochs):
                step, t = at + 8 * (n + 1), 2 * n + 1
                rows.append(json.dumps({"event": "round", "t": t, "step": step, "local_steps": 8}))
                test = {"event": "evaluation", "t": t, "epoch": n + first, "uplink": 9 * (n + 1)}
                rows.append(json.dumps({**test, "loss": 1 / step}))
        file.write_text("\n".join(rows))
        (run,), _ = read_runs([file])
        assert [x["epoch"] for x in run.evaluations] == list(range(first, first + 5))
        assert [x["uplink"] for x in run.evaluations] == [9, 18, 27, 36, 45]


def program(file: Path | None, snapshots: Path, until: int) -> tw.Measured:
    """A user's program: the same one starts a run and resumes it."""
    torch.manual_seed(0)
    model = torch.nn.Linear(40, 10)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = tw.LocalSGD(model, inner, **tw.qsparse_local_sgd(H=2))
    with tw.Snapshots(snapshots, every=3, keep=1, signals=()) as kept:
        kept.resume(model, optimizer)
        with tw.RunLog("mine", 0, {}, file, from_step=kept.step) as log:
            measured = tw.Measured(optimizer, log)
            while kept.step < until:
                optimizer.zero_grad()
                model(torch.ones(3, 40)).square().mean().backward()
                optimizer.step()
                step = kept.step + 1
                if step % 4 == 0:
                    log.write("evaluation", step=step, uplink=optimizer.stats.uplink)
                kept.after_step()
    return measured


def test_a_resumed_program_goes_on_with_its_log_or_beside_it(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "straight").mkdir()
    program(tmp_path / "straight" / "a.jsonl", tmp_path / "1", 40)
    program(tmp_path / "a.jsonl", tmp_path / "2", 16)
    measured = program(tmp_path / "a.jsonl", tmp_path / "2", 28)
    assert sum(measured.classes.values()) == measured._optimizer.stats.uplink
    assert (tmp_path / "a.jsonl").read_text().count('"event": "start"') == 1
    monkeypatch.chdir(tmp_path)
    program(None, tmp_path / "2", 40)
    (straight,), _ = read_runs([tmp_path / "straight"])
    (run,), notes = read_runs([tmp_path / "a.jsonl", tmp_path / "runs"])
    assert "0 again" not in "".join(notes)
    for kind in ("rounds", "evaluations"):
        own, other = (
            [
                {k: v for k, v in x.items() if k not in ("t", "took", "waited")}
                for x in getattr(r, kind)
            ]
            for r in (run, straight)
        )
        assert own == other


def start(file: Path, **more: Any) -> Path:
    with tw.RunLog("mine", 0, {}, file, **more) as log:
        log.write("evaluation", step=8, loss=0.5)
    return log.file


def test_a_log_that_another_process_writes_is_left_alone(
    tmp_path: Path, monkeypatch, caplog
) -> None:
    """As where each rank of a program names the same file."""
    file = start(tmp_path / "run.jsonl")
    before = file.read_text()
    with file.open("a") as others:
        fcntl.flock(others, fcntl.LOCK_EX)
        for name in ("run-2.jsonl", "run-3.jsonl"):
            assert start(file).name == name
        monkeypatch.setenv("RANK", "1")
        monkeypatch.setenv("WORLD_SIZE", "2")
        for _ in range(2):
            assert start(file).name == "run-rank1.jsonl"
        assert start(file, from_step=8).name == "run-rank1.jsonl"
    assert file.read_text() == before
    assert "another process writes the log" in caplog.text
    assert (tmp_path / "run-rank1.jsonl").read_text().count('"evaluation"') == 2
    assert start(file) == file


def test_a_notebook_may_open_its_log_again(tmp_path: Path) -> None:
    first = tw.RunLog("mine", 0, {}, str(tmp_path / "run.jsonl"))
    assert start(tmp_path / "run.jsonl") == first.file
    with first:
        assert len(first.file.read_text().splitlines()) == 3


def test_a_run_that_goes_on_in_a_new_file_says_from_where(tmp_path: Path) -> None:
    file = start(tmp_path / "b.jsonl", from_step=16)
    events = [json.loads(line) for line in file.read_text().splitlines()]
    assert [(e["event"], e.get("step")) for e in events[:2]] == [("start", None), ("resumed", 16)]
    start(tmp_path / "c.jsonl", from_step=0)
    assert "resumed" not in (tmp_path / "c.jsonl").read_text()


def test_a_test_without_a_step_is_dropped_where_it_will_be_made_again(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl"
    with tw.RunLog("mine", 0, {}, file) as log:
        for n in range(1, 5):
            log.write("round", step=8 * n, round=n - 1, local_steps=8)
            log.write("evaluation", epoch=n, loss=1 / n)
    with tw.RunLog("mine", 0, {}, file, from_step=16) as log:
        log.write("round", step=24, round=2, local_steps=8)
        log.write("evaluation", epoch=3, loss=0.3)
    (run,), _ = read_runs([file])
    assert [line["epoch"] for line in run.evaluations] == [1, 2, 3]
