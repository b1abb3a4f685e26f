"""Logs as editors, spreadsheets, scripts and crashes leave them: read, or said why not."""

from __future__ import annotations

import json
import random
from pathlib import Path

import pytest

import thinwire as tw
from tests.runs.run_cases import own_lines, write_run
from thinwire.runs import RunLog, read_runs

LOSSES = [0.9, 0.5, 0.25]


def read(file: Path, content: str | bytes) -> tuple[list[tw.runs.Run], list[str]]:
    file.write_bytes(content.encode() if isinstance(content, str) else content)
    return read_runs([file])


def losses(runs: list[tw.runs.Run]) -> list[list[float]]:
    return [[line["loss"] for line in run.evaluations] for run in runs]


def note(**more: object) -> str:
    return json.dumps({"event": "result", "t": 4, **more}, ensure_ascii=False)


SAVED = {
    "byte-order mark": lambda text: text.encode("utf-8-sig"),
    "UTF-16": lambda text: text.encode("utf-16"),
    "UTF-16, big end first": lambda text: b"\xfe\xff" + text.encode("utf-16-be"),
    "UTF-16 without a mark": lambda text: text.encode("utf-16-le"),
    "UTF-32": lambda text: text.encode("utf-32"),
    "Windows' line ends": lambda text: text.replace("\n", "\r\n").encode(),
    "line ends of old": lambda text: text.replace("\n", "\r").encode(),
    "empty lines": lambda text: text.replace("\n", "\n\n  \n").encode(),
    "no last line end": lambda text: text.rstrip().encode(),
    "zeros after a power cut": lambda text: text.encode() + bytes(512),
}


@pytest.mark.parametrize("how", SAVED)
def test_a_log_reads_the_same_however_it_was_saved(how: str, tmp_path: Path) -> None:
    runs, notes = read(tmp_path / "a.jsonl", SAVED[how]("\n".join(own_lines()) + "\n"))
    assert losses(runs) == [LOSSES]
    assert runs[0].status == "done"
    assert notes == []


@pytest.mark.parametrize("between", ["\u2028", "\u2029", "\x85", "\x7f"])
def test_a_line_ends_where_json_says(between: str, tmp_path: Path) -> None:
    own = own_lines()
    text = "\n".join([*own[:2], note(said=f"one{between}two"), *own[2:]])
    runs, notes = read(tmp_path / "a.jsonl", text)
    assert losses(runs) == [LOSSES]
    assert runs[0].result["said"] == f"one{between}two"
    assert notes == []


def test_text_in_an_unnamed_encoding_is_read_and_said(tmp_path: Path) -> None:
    own = own_lines()
    text = "\n".join([own[0], note(said="Zürich"), *own[1:]])
    runs, (said,) = read(tmp_path / "a.jsonl", text.encode("latin-1"))
    assert losses(runs) == [LOSSES]
    assert said.startswith("a.jsonl: line 2 is not in UTF-8")


def test_logs_in_one_file_are_runs_of_their_own(tmp_path: Path) -> None:
    both = own_lines(seed=0) + own_lines(seed=1, losses=(0.8, 0.4))[:-1]
    runs, notes = read(tmp_path / "a.jsonl", "\n".join(both))
    assert [run.seed for run in runs] == [0, 1]
    assert losses(runs) == [LOSSES, [0.8, 0.4]]
    assert [run.status for run in runs] == ["done", "unfinished"]
    assert notes == []


def test_a_log_behind_one_that_was_cut_short_is_a_run_of_its_own(tmp_path: Path) -> None:
    cut = "\n".join(own_lines(seed=0))[:-20]
    runs, (said,) = read(tmp_path / "a.jsonl", cut + "\n".join(own_lines(seed=1)))
    assert [run.seed for run in runs] == [0, 1]
    assert losses(runs) == [LOSSES, LOSSES]
    assert said == "a.jsonl: line 5 is cut short or not JSON and left out; the others are read."


def test_a_log_that_is_named_twice_is_read_once(tmp_path: Path) -> None:
    file = write_run(tmp_path / "A.JSONL", "Q")
    runs, notes = read_runs([file, tmp_path, tmp_path / "." / "A.JSONL"])
    assert (len(runs), notes) == (1, [])


def test_numbers_as_text_are_numbers_and_what_is_ambiguous_is_named(tmp_path: Path) -> None:
    runs, (said,) = read(tmp_path / "a.jsonl", "\n".join(own_lines(losses=("0.9", " 5e-1", "NaN"))))
    assert losses(runs)[0][:2] == [0.9, 0.5]
    assert str(losses(runs)[0][2]) == "nan"
    assert "numbers are written as text (loss); they are read" in said
    runs, (said,) = read(tmp_path / "a.jsonl", "\n".join(own_lines(losses=("0,9", "0,5"))))
    assert losses(runs) == [[None, None]]
    assert "loss is text such as '0,5', not a number: it is left out; write it as 0.5" in said


def test_a_log_as_one_list_is_told_how_a_log_is_written(tmp_path: Path) -> None:
    runs, (said,) = read(tmp_path / "a.jsonl", f"[{','.join(own_lines())}]")
    assert runs == []
    assert "It is one JSON list: write each object on a line." in said


@pytest.mark.parametrize(
    ("head", "said"),
    [
        ({"settings": "H=8"}, "settings is 'H=8', which is not an object"),
        ({"machine": ["a", "laptop"]}, "machine is ['a', 'laptop'], which is not an object"),
        ({"parameters": "7,850"}, "parameters is '7,850', which is not a whole number"),
        ({"seed": [1]}, "seed is [1], which is not a whole number"),
        ({"parameters": list(range(10**5))}, "parameters is a list of 100,000: [0, 1, 2,"),
    ],
)
def test_a_field_of_another_type_is_left_out_and_named(
    head: dict[str, object], said: str, tmp_path: Path
) -> None:
    runs, (told,) = read(tmp_path / "a.jsonl", "\n".join(own_lines(**head)))
    assert losses(runs) == [LOSSES]
    assert not runs[0].head[next(iter(head))]
    assert said in told
    assert len(told) < 300


def test_no_line_is_deep_or_large_enough_to_end_the_reading(tmp_path: Path) -> None:
    deep = '{"event": "round", "x": ' + "[" * 10**5 + "]" * 10**5 + "}"
    barely = '{"event": "round", "x": ' + "[" * 101 + "]" * 101 + "}"
    digits = '{"event": "round", "x": ' + "9" * 10**4 + "}"
    runs, (said,) = read(tmp_path / "a.jsonl", "\n".join([*own_lines(), deep, barely, digits]))
    assert losses(runs) == [LOSSES]
    assert "lines 6, 7, 8 are cut short or not JSON and left out" in said
    runs, _ = read(tmp_path / "a.jsonl", "\n".join(own_lines(losses=(0.5, 10**400))))
    assert losses(runs) == [[0.5, float("inf")]]


def test_a_log_past_the_limit_is_refused_unread(tmp_path: Path) -> None:
    with (tmp_path / "a.jsonl").open("wb") as file:
        file.truncate((1 << 30) + 1)  # a hole: no disk holds it, and reading it would take long
    runs, (said,) = read_runs([tmp_path])
    assert runs == []
    assert said == "a.jsonl: it has more than 1,073,741,824 bytes, so it must be another file."


@pytest.mark.slow
def test_lines_with_a_wrong_value_anywhere_never_end_in_a_traceback(tmp_path: Path) -> None:
    """Every field of every line, replaced by values of all types, seeded."""
    from thinwire.cli.report import page
    from thinwire.cli.report.series import tasks_of, troubles

    draw = random.Random(0)
    odd = [None, True, -1, 0, 1e308, 10**400, "", "x", "1e999", "\ud800", [], [1], {}, {"a": [1]}]
    full = json.dumps(
        {"event": "round", "t": 1, "step": 8, "header": 1, "index": 1, "scale": 1, "value": 1,
         "delta_norm": 1.0}
    )  # fmt: skip
    for trial in range(150):
        lines = [json.loads(row) for row in (*own_lines()[:2], full, *own_lines()[2:])]
        for _ in range(3):
            line = draw.choice(lines)
            line[draw.choice([*line])] = draw.choice(odd)
        runs, _ = read(tmp_path / "a.jsonl", "\n".join(map(json.dumps, lines)))
        tasks = tasks_of(runs)
        list(troubles(tasks))
        if trial % 15 == 0 and runs:  # Drawing takes most of the time.
            page(tasks, []).encode()


def resumed(file: Path, step: int = 24) -> list[dict[str, object]]:
    with RunLog("mine", 0, {}, file, from_step=step):
        pass
    return [json.loads(line) for line in file.read_bytes().decode().splitlines()]


@pytest.mark.parametrize("how", SAVED)
def test_a_run_goes_on_with_its_log_however_that_was_saved(how: str, tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl"
    file.write_bytes(SAVED[how]("\n".join(own_lines()) + "\n"))
    events = [line["event"] for line in resumed(file)]
    assert events == ["start", *["evaluation"] * 3, "resumed", "end"]


def test_a_run_that_goes_on_keeps_the_runs_before_it_whole(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl"
    file.write_text("\n".join(own_lines(seed=0) + own_lines(seed=1)) + "\n")
    events = [line["event"] for line in resumed(file, step=8)]
    first = ["start", *["evaluation"] * 3, "end"]
    assert events == [*first, "start", "evaluation", "resumed", "end"]


def test_a_log_keeps_bytes_that_are_no_utf8_and_its_permissions(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl"
    own = own_lines()
    text = "\n".join([own[0], note(step=8, said="Zürich"), *own[1:]]) + "\n"
    file.write_bytes(text.encode("latin-1"))
    file.chmod(0o600)
    with RunLog("mine", 0, {}, file, from_step=24):
        pass
    assert "Zürich".encode("latin-1") in file.read_bytes()
    assert file.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("content", ["my notes\nof a year\n", "one line", '{"a": 1}\n[2]\n'])
def test_a_file_that_is_no_log_is_not_written_over_by_a_run_that_goes_on(
    content: str, tmp_path: Path
) -> None:
    file = tmp_path / "notes.txt"
    file.write_text(content)
    with pytest.raises(tw.ConfigError, match="holds no log that this run could resume"):
        RunLog("mine", 0, {}, file, from_step=8)
    assert file.read_text() == content
