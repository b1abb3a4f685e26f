"""Writes every page in bench/results from its stored rows, and draws their pictures.

python -m bench.pages      # after a measurement, or after a page's text was changed
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from bench import drift, optimizers, overhead, stored, stored_tables
from bench.gradients import gradients_page, harm_page
from bench.headline import headline_page
from bench.papers import hosts, papers_page
from bench.peers import peers_page
from bench.scoreboard import page as scoreboard_page
from bench.suite import budgets_page, fine_tunings_page, jobs_page, suite_page

OF_RUNS: dict[str, Callable[[list[stored.Row]], list[str]]] = {
    "headline": headline_page.page,
    "scoreboard": scoreboard_page.page,
    "drift": drift.page,
    "peers": peers_page.page,
    "papers": papers_page.page,
    "hosts": hosts.page,
    "suite": suite_page.page,
    "budgets": budgets_page.page,
    "jobs": jobs_page.page,
    "fine_tunings": fine_tunings_page.page,
    "gradients": gradients_page.page,
    "harm": harm_page.page,
    "optimizers": optimizers.page,
    "overhead": overhead.page,
}
"""What makes a page from the rows of single runs. Stored tables follow on the same page."""


def _page(name: str, rows: list[stored.Row]) -> list[str]:
    parts = []
    if name in OF_RUNS:
        parts += OF_RUNS[name]([row for row in rows if "table" not in row])
    if name in stored_tables.TEXTS:
        parts += stored_tables.page(name, [row for row in rows if "table" in row])
    return parts


PAGES = {name: partial(_page, name) for name in (*OF_RUNS, *stored_tables.TEXTS)}


def main() -> None:
    from bench.headline import headline_picture
    from bench.papers import papers_pictures

    for name, page in PAGES.items():
        stored.write_page(name, page(stored.rows_of(name)))
    headline_picture.draw(stored.rows_of("scoreboard"), stored.FOLDER / "headline.png")
    scoreboard_page.draw(stored.rows_of("scoreboard"), stored.FOLDER / "scoreboard.png")
    gradients_page.draw(stored.rows_of("gradients"), stored.FOLDER / "gradients.png")
    hosts.draw(stored.rows_of("hosts"), stored.FOLDER / "hosts.png")
    papers_pictures.draw(stored.rows_of("papers"), stored.FOLDER)


if __name__ == "__main__":
    main()
