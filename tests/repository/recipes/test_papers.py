"""The papers' page reads curves rightly, and says only what its rows show."""

from __future__ import annotations

import re

import pytest

import thinwire as tw
from bench import ROOT, stored
from bench.papers import papers_page, task
from bench.papers.settings import COMPARED, DDP, GOSSIP, PARAMETERS, RING, TARGET, at_target

UNTIMED = [row for row in stored.rows_of("papers") if row.get("kind") != "time"]


def made_up_times() -> list[stored.Row]:
    """Returns runs in which only the ring with H = 20 is fast, and gossip misses the target."""
    rows = []
    for mbit in (1, 10):
        for method, H in COMPARED:
            seconds = {(DDP, 1): 100 / mbit, (RING, 20): 4}.get((method, H), 10)
            loss = 2 * TARGET if method == GOSSIP else TARGET
            curve = [[0, 2.3, 0], [20, loss, seconds]]
            key = {"kind": "time", "mbit": mbit, "method": method, "H": H}
            rows.append({**key, "curve": curve, "command": "made up", **stored.origin()})
    return rows


def test_the_target_is_read_between_the_scores_around_its_first_crossing() -> None:
    curve = [(0, TARGET + 0.3, 0), (20, TARGET - 0.1, 8), (40, TARGET + 1, 16), (60, 0, 24)]
    assert at_target(curve) == pytest.approx((15, TARGET, 6))
    assert at_target([(0, 2.3, 0), (20, float("nan"), 8), (40, TARGET + 0.01, 16)]) is None


def test_the_page_has_the_size_of_its_model() -> None:
    assert len(task.weights_of(task.new_model(0))) == PARAMETERS


def test_without_timed_runs_the_page_claims_no_speed_up() -> None:
    page = stored.page_text(papers_page.page(UNTIMED))
    assert "| up to 18.6x | not measured |" in page
    assert "papers-time.png" not in page


def test_with_timed_runs_the_page_says_where_the_claim_is_reached() -> None:
    page = stored.page_text(papers_page.page(UNTIMED + made_up_times()))
    assert "not measured" not in page
    assert "| 25.0x at 1 Mbit/s, H = 20 | yes |" in page
    assert "ring, H = 20** reaches 18.6x at 1 Mbit/s," in page
    assert "ring, H = 5** does not reach 18.6x down to 1 Mbit/s. Its best is 10.0x." in page
    assert "gossip, H = 5** did not reach the target." in page


def test_the_readme_has_the_commands_of_the_page() -> None:
    readme, page = (
        re.findall(
            r"^thinwire run --preset (\w+) (.*) (\S+)$", file.read_text("utf-8"), re.MULTILINE
        )
        for file in (ROOT / "README.md", stored.FOLDER / "papers.md")
    )
    assert readme == page
    assert len(page) == 2
    assert all(preset in tw.PRESETS and (ROOT / script).exists() for preset, _, script in page)


def test_the_baseline_counts_at_its_better_learning_rate() -> None:
    run = {"method": "DDP", "epochs": papers_page.EPOCHS}
    rows = [
        {**run, "lr": lr, "accuracy": accuracy, "curve": [[papers_page.TARGET, sent, sent]]}
        for lr, accuracy, sent in [(0.4, 82, 9), (0.4, 74, 9), (0.2, 79, 4), (0.2, 81, 6)]
    ]
    assert papers_page.means(rows, "DDP") == (80, 5, 5)
