"""The tuned constants that the manual quotes are those of the code."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from thinwire.algorithm import forecast, pacing, waits
from thinwire.compress import THINNING
from thinwire.join_mode.plans import planner, ratio, streak
from thinwire.method import damping, matrices, missing_steps, non_iid, orthogonalize
from thinwire.peers import dialer
from thinwire.sync.costs import admission, choice, link
from thinwire.sync.group import quorum
from thinwire.sync.membership import verdict
from thinwire.sync.reducer import skips
from thinwire.sync.state import repair, writer

ROOT = Path(__file__).parents[2]
QUOTED = {
    "algorithms": [
        f"it is {orthogonalize.MIN_BLEND} for a small one",
        f"M has {100 * orthogonalize.LARGE_MOVE:g} % of the matrix's norm",
        f"tiles of at most {matrices.TILE} by {4 * matrices.TILE} entries",
        f"one of over {orthogonalize.BAND} rows",
        f"a side under {matrices.MIN_SIDE},",
        f"one side over {matrices.MAX_ASPECT_RATIO} times",
        f"and at most to {missing_steps.MAX_STEP_SIZE:g}. ",
        f"if need be to {damping.LOWEST}. ",
    ],
    "optimizers": [
        f"in the first {sum(non_iid.STEPS[:-1])} steps",
        f"about every {sum(non_iid.STEPS)} steps",
    ],
    "slow-links": [
        f"speed-up is under {forecast.MIN_SPEEDUP},",
        f"for the next {forecast.UNKNOWN_STEPS:,} steps",
        f"The first round comes after {pacing.USUAL_H} steps",
        f"moves under {100 * waits.PROBE_SHARE:g} % of a model",
        f"settles at H = {pacing.LADDER[0]},",
        f"the limit is {pacing.TRUSTED_STEPS // pacing.ROUNDS_ON_SLOW_LINK} steps at first",
        f"and {pacing.LADDER[-1]} later",
        f"only to {100 / pacing.ROUNDS:g} % of the steps",
        f"together may reach {pacing.USUAL_DELAY} steps",
        f"it assumes {pacing.ASSUMED_STEPS} steps",
        f"1/{pacing.ROUNDS_IF_BILLED} of the steps taken so far, up to {pacing.MAX_BILLED_H}.",
    ],
    "join": [
        f"consistently {100 * (streak.MIN_SPEEDUP - 1):g} % faster",
        f"The largest ratio is {ratio.MAX_SLOWDOWN}:1",
        f"has cost {planner.MIN_SAVED_MS_IN_LOCKSTEP / 1000:g} seconds",
        f" {100 * (1 - ratio.EQUAL_IF_ESTIMATED):g} % in an estimate",
        f" {100 * (1 - ratio.EQUAL_IF_MEASURED):g} % in a measurement",
        f"and {1000 * ratio.NOISE_SECONDS:g} ms a step",
    ],
    "synchronous": [
        f"over {100 * (choice.MIN_GAIN - 1):g} % longer than a local step",
        f"at most {100 * choice.LITTLE_SHARE:g} % of a step longer than {choice.SAFE_BITS} bits",
        f"or {1000 * choice.LITTLE_SECONDS:g} ms |",
        f"when {choice.MIN_STEPS} steps in a row",
        f"save over {1000 * choice.MIN_SAVED_SECONDS:g} ms",
        f"its link is {choice.MIN_RECOVERY:g} times as fast",
        f"too slow for {choice.MIN_SLOW_SECONDS / 60:g} minutes",
        f"last {link.KEPT_SECONDS:g} seconds, or in the last {link.KEPT_TIMES} exchanges",
        f"asks again after {admission.FIRST_RETRY:g} seconds",
        f"over {100 * admission.RETRY_SHARE:g} % of the others' time",
        f"causes {skips.MAX_OWN_OVERFLOWS} such skips",
        f"the others wait {quorum.RECONNECT_SECONDS:g} seconds",
        f"every {repair.CHECK_INTERVAL} steps",
        f"up to {100 * repair.TOLERANCE:g} % of the weights' move",
        f"at most {100 * repair.TIME_SHARE:g} % of the run's time",
        f"needs {verdict.MAX_BREAKS} within an hour",
        f"every {writer.MIN_INTERVAL:g} seconds",
        f"over {100 * writer.TIME_SHARE:g} % of the time",
        f"at most {writer.WRITE_RATE * 86_400 / 1e9:g} GB a day",
        f"over {repair.MAX_BYTES >> 30} GiB of trained",
        f"up to {2 * dialer.DIRECT_TIMEOUT:g} seconds to find out",
    ],
    "tuning": [f"(r + 1)^-{THINNING})"],
}


@pytest.mark.parametrize("page", QUOTED)
def test_a_page_quotes_the_constants_of_the_code(page: str) -> None:
    text = (ROOT / "docs" / f"{page}.md").read_text(encoding="utf-8")
    assert [phrase for phrase in QUOTED[page] if phrase not in text] == []


def test_only_the_table_of_formats_names_commits() -> None:
    named = set()
    for page in (*ROOT.glob("*.md"), *ROOT.glob("docs/*.md")):
        for paragraph in page.read_text(encoding="utf-8").split("\n\n"):
            if re.search(r"commits? (up to )?[0-9a-f]{7,}\b", paragraph):
                named.add((page.name, paragraph.splitlines()[0]))
    assert named == {("reliability.md", "| stored | formats |")}


def test_a_figure_in_a_link_to_a_result_is_on_that_page() -> None:
    text = "".join(page.read_text(encoding="utf-8") for page in ROOT.glob("docs/*.md"))
    links = re.findall(r"\[([^]]*\d\.\d[^]]*)\]\(\.\./(bench/results/\w+\.md)", text)
    assert links
    for words, page in links:
        held = re.findall(r"\d+\.\d+", (ROOT / page).read_text(encoding="utf-8"))
        assert set(re.findall(r"\d+\.\d+", words)) <= set(held), words
