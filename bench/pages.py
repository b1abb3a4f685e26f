"""Writes every page in bench/results from its stored rows, and the README's picture.

python bench/pages.py      # after a measurement, or after a page's text was changed
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

sys.path += [str(Path(__file__).parent / name) for name in ("suite", "peers", "papers", "headline")]
import budgets_page
import evening
import fine_tunings_page
import headline_page
import jobs_page
import optimizers
import overhead
import papers_page
import peers_page
import stored
import stored_tables
import suite_page

PAGES: dict[str, Callable[[list[stored.Row]], list[str]]] = {
    "headline": headline_page.page,
    "peers": peers_page.page,
    "papers": papers_page.page,
    "suite": suite_page.page,
    "budgets": budgets_page.page,
    "jobs": jobs_page.page,
    "fine_tunings": fine_tunings_page.page,
    "optimizers": optimizers.page,
    "overhead": overhead.page,
    "evening": evening.page,
    **{name: partial(stored_tables.page, name) for name in stored_tables.TEXTS},
}


def main() -> None:
    from headline_picture import draw

    for name, page in PAGES.items():
        stored.write_page(name, page(stored.rows_of(name)))
    draw(stored.rows_of("headline"), stored.FOLDER / "headline.png")


if __name__ == "__main__":
    main()
