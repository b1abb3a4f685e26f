"""The tuned constants that the manual quotes are those of the code."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from thinwire.algorithm import forecast, pacing
from thinwire.coordination.plans import planner, ratio, slowdown, streak
from thinwire.sync.costs import choice, estimates
from thinwire.sync.gradients import layout, widths
from thinwire.sync.group import quorum
from thinwire.sync.harm import guard
from thinwire.sync.reducer import skips
from thinwire.sync.state import repair, writer

ROOT = Path(__file__).parents[3]
QUOTED = {
    "concepts/local-steps": [
        f"settles at H = {pacing.LADDER[0]}. ",
        f"to at most {pacing.LADDER[-1]} steps",
        f"H is at least {pacing.USUAL_H}.",
    ],
    "concepts/splitting-and-sharding": [
        f"consistently {100 * (streak.MIN_SPEEDUP - 1):g}% faster",
        f"The largest ratio is {ratio.MAX_SLOWDOWN}:1",
        f"has cost {planner.MIN_SAVED_MS_IN_LOCKSTEP / 1000:g} seconds",
        f" {100 * (1 - ratio.EQUAL_IF_ESTIMATED):g}% in an estimate",
        f" {100 * (1 - ratio.EQUAL_IF_MEASURED):g}% in a measurement",
        f"or {1000 * ratio.NOISE_SECONDS:g} ms per step",
    ],
    "concepts/low-rank-gradients": [
        f"down to {min(widths.LADDER)} bits",
        f"with {widths.FACTOR_BITS} bits per number",
        f"at least {layout.MIN_TABLE_ROWS:,} rows",
    ],
    "concepts/synchronous-steps": [
        f"starts with at least {widths.SAFE_BITS} bits",
        f"over {100 * guard.LIMIT:g}% of the loss",
        f"under {100 * choice.CHEAP_SHARE:g}% of a step",
        f"over {100 * (estimates.MIN_GAIN - 1):g}% faster",
        f"for {slowdown.MIN_SECONDS:g} seconds",
        f"over {100 * (slowdown.MIN_SLOWDOWN - 1):g}% slower",
        f"causes {skips.MAX_OWN_OVERFLOWS} such skips",
        f"the others wait {quorum.RECONNECT_SECONDS:g} seconds",
        f"every {repair.CHECK_INTERVAL} steps",
        f"every {writer.MIN_INTERVAL:g} seconds",
        f"over {100 * writer.TIME_SHARE:g}% of the time",
        f"at most {writer.WRITE_RATE * 86_400 / 1e9:g} GB a day",
        f"over {repair.MAX_BYTES >> 30} GiB of trained",
    ],
    "guides/train-on-a-slow-link": [f"speedup is under {forecast.MIN_SPEEDUP},"],
}


@pytest.mark.parametrize("page", QUOTED)
def test_a_page_quotes_the_constants_of_the_code(page: str) -> None:
    text = (ROOT / "docs" / f"{page}.md").read_text(encoding="utf-8")
    assert [phrase for phrase in QUOTED[page] if phrase not in text] == []


def test_no_page_names_a_commit() -> None:
    named = set()
    for page in (*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")):
        for paragraph in page.read_text(encoding="utf-8").split("\n\n"):
            if re.search(r"commits? (up to )?[0-9a-f]{7,}\b", paragraph):
                named.add((page.name, paragraph.splitlines()[0]))
    assert named == set()


def test_no_guide_quotes_a_figure_of_a_results_page() -> None:
    text = "".join(page.read_text(encoding="utf-8") for page in ROOT.glob("docs/**/*.md"))
    assert re.findall(r"\[([^]]*\d\.\d[^]]*)\]\((?:\.\./)+bench/results/\w+\.md", text) == []
