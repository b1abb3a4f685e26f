"""`thinwire report` of runs that were resumed, ended early, or were run more than once."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.cli.report.test_report import report
from tests.runs.run_cases import own_lines
from thinwire.cli.report.mean import mean_curve
from thinwire.cli.report.series import Series, tasks_of
from thinwire.runs import read_runs


def later(lines: list[str], steps: int, counted: int = 0) -> list[str]:
    """The same log of a program that was resumed after so many steps."""
    found = []
    for line in map(json.loads, lines):
        if "step" in line:
            line |= {"step": line["step"] + steps, "uplink": line["uplink"] + counted}
        found.append(json.dumps(line))
    return found


def drawn(folder: Path, **logs: list[str]) -> tuple[list[Series], str]:
    """Writes these logs and draws them; returns the series of their one task, and the page."""
    for name, rows in logs.items():
        (folder / f"{name}.jsonl").write_text("\n".join(rows))
    assert report(folder, "-o", folder / "r.html") == 0
    assert report(folder, "-o", folder / "r.png") == 0
    (series,) = tasks_of(read_runs([folder])[0]).values()
    return series, (folder / "r.html").read_text()


def row(page: str) -> dict[str, str]:
    heads = re.findall(r'<th scope="col">([^<]*)</th>', page)
    return dict(zip(heads, re.findall(r"<td>(.*?)</td>", page), strict=False))


@pytest.mark.exhaustive
@pytest.mark.parametrize("counted", [0, 720])
def test_a_run_and_its_resumption_are_one_curve(counted: int, tmp_path: Path) -> None:
    first = own_lines()
    more = later(own_lines(losses=(0.2, 0.1)), 24, counted)
    (series,), page = drawn(tmp_path, a=first[:-1], b=more)
    curve = series.curve("evaluations", "uplink", "loss")
    assert [(p.x, p.y) for p in curve] == [
        (240, 0.9), (480, 0.5), (720, 0.25), (960, 0.2), (1200, 0.1)
    ]  # fmt: skip
    assert (row(page)["loss"], row(page)["steps"], row(page)["uplink"]) == (
        "0.1",
        "40",
        "1.20 kB",
    )
    assert "a.jsonl continues in b.jsonl" in page
    assert "seeds" not in re.search(r'<ul class="legend">.*?</ul>', page, re.DOTALL)[0]


@pytest.mark.exhaustive
def test_a_seed_that_was_run_twice_has_two_curves_and_no_mean(tmp_path: Path) -> None:
    series, page = drawn(tmp_path, a=own_lines(), b=own_lines(losses=(0.8, 0.4, 0.1)))
    assert [s.label for s in series] == ["Q in a.jsonl", "Q in b.jsonl"]
    assert [s.last("loss") for s in series] == [[0.25], [0.1]]
    assert "Run more than once: Q with seed 0." in page
    (tmp_path / "both").mkdir()
    rows = [*own_lines(), *own_lines(losses=(0.8, 0.4, 0.1))]
    series, _ = drawn(tmp_path / "both", a=rows)
    assert [s.label for s in series] == ["Q, run 1 in a.jsonl", "Q, run 2 in a.jsonl"]


@pytest.mark.exhaustive
def test_seeds_of_which_one_was_run_again_keep_their_mean(tmp_path: Path) -> None:
    logs = {f"s{seed}": own_lines(seed=seed) for seed in range(3)}
    series, _ = drawn(tmp_path, **logs, z=own_lines(seed=1, losses=(0.8, 0.4)))
    assert [(s.label, len(s.runs)) for s in series] == [("Q", 3), ("Q in z.jsonl", 1)]


@pytest.mark.exhaustive
def test_a_seed_that_ended_early_is_left_out_and_named(tmp_path: Path) -> None:
    logs = {f"s{seed}": own_lines(seed=seed) for seed in range(2)}
    logs["s2"] = own_lines(seed=2, losses=(0.8,))[:-1]
    (series,), page = drawn(tmp_path, **logs)
    assert series.last("loss") == [0.25, 0.25]
    assert row(page)["steps"] == "24"
    assert "<strong>1 of 3 ended early</strong>" in page
    assert "Ended early, and left out of the mean: Q in s2.jsonl at step 8." in page


@pytest.mark.exhaustive
def test_seeds_of_unequal_length_are_compared_where_all_have_come(tmp_path: Path) -> None:
    """Such as runs that each stopped at their target."""
    longer, shorter = own_lines(seed=0), own_lines(seed=1, losses=(0.7, 0.3))
    (series,), page = drawn(tmp_path, a=longer, b=shorter)
    assert series.last("loss") == [0.5, 0.3]
    assert row(page)["loss"] == "0.4 +- 0.1"
    assert row(page)["steps"] == "16"
    assert "Q: its runs end between step 16 and 24. They are compared up to the first end." in page


@pytest.mark.exhaustive
def test_seeds_that_were_tested_at_other_steps_have_a_mean(tmp_path: Path) -> None:
    rows = [line.replace('"step": 8', '"step": 12') for line in own_lines(seed=1)]
    (series,), _ = drawn(tmp_path, a=own_lines(seed=0), b=rows)
    curve = series.curve("evaluations", "step", "loss")
    assert [p.x for p in curve] == [12, 16, 24]


def test_a_mean_between_steps_lies_on_the_straight_line() -> None:
    def log(*steps: int) -> list[dict[str, float]]:
        return [{"step": step, "uplink": 10 * step, "loss": 100 - step} for step in steps]

    curve = mean_curve([log(8, 16, 24, 32), log(10, 20, 30)], "uplink", "loss")
    assert [(p.x, p.y, p.low, p.high) for p in curve] == [
        (10 * step, 100 - step, 100 - step, 100 - step) for step in (10, 20, 30)
    ]
    assert [p.x for p in mean_curve([log(8, 16), log(24, 32, 40)], "step", "loss")] == [24, 32, 40]


@pytest.mark.exhaustive
def test_a_test_before_the_first_byte_is_drawn(tmp_path: Path) -> None:
    rows = later(own_lines(), -8, -240)
    _, page = drawn(tmp_path, a=rows)
    assert page.count("<figure>") == 2
    _, page = drawn(tmp_path, a=rows[:2])
    assert page.count("<figure>") == 2


@pytest.mark.exhaustive
def test_a_page_speaks_of_bytes_sent(tmp_path: Path) -> None:
    rounds = [{"event": "round", "step": 8, "round": 0, "residual_norm": 1.0}]
    start, *rest = own_lines()
    _, page = drawn(tmp_path, a=[start, *map(json.dumps, rounds), *rest])
    assert "bytes sent as updates, all workers" in page
    assert "what is not sent yet" in page
    assert not re.search(r"\b(said|told|owed|heard|spoke)\b", page)


@pytest.mark.exhaustive
def test_bytes_of_one_worker_are_said_to_be(tmp_path: Path) -> None:
    start, *rest = own_lines(settings={"workers": 2})
    rounds = [{"event": "round", "step": 8 * n, "round": n - 1, "uplink": 240} for n in (1, 2, 3)]
    _, page = drawn(tmp_path, a=[start, *map(json.dumps, rounds), *rest])
    assert "These runs log the bytes of one worker with their evaluations" in page
