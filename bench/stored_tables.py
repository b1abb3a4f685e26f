"""Tables that are stored as a whole, and the text around those.

A script gives `record` a table in Markdown, whose cells are stored in bench/results/PAGE.json. In a
page's text, `{name}` stands for that table and its source.
"""

from __future__ import annotations

from collections.abc import Sequence

from bench import stored
from bench.table_texts import TEXTS


def record(name: str, table: str, command: str, lines: Sequence[str]) -> None:
    """Prints a table, and stores it in place of the last one.

    Args:
        name: of the page.
        table: the table's name in that page's text.
        command: that repeats it.
        lines: the head and the rows of the table, in Markdown.
    """
    print("\n".join(lines), flush=True)
    rows = [[cell.strip() for cell in line.strip().split("|")[1:-1]] for line in lines]
    head, *cells = (row for row in rows if set(row) != {"---"})
    stored.store(name, command, {"table": table}, {"head": head, "cells": cells})
    print("`python -m bench.pages` writes the page", flush=True)


def page(name: str, rows: Sequence[stored.Row]) -> list[str]:
    """Returns the text of a page, with its tables."""
    shown = {
        row["table"]: f"{stored.table(row['head'], row['cells'])}\n\n{stored.source([row])}"
        for row in rows
    }
    return [TEXTS[name].format_map(shown).strip()]
