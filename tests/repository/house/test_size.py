"""The source does not grow unnoticed."""

from __future__ import annotations

import ast

from tests.repository.house.house_source import files

MAX_LINES = 114_150
"""Lower this when an issue ends. Raise it only in a commit of its own that says what users gain."""


def lines_of_code(source: str) -> int:
    """Counts the lines that are neither blank nor part of a docstring."""
    in_docstrings = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Expr) and isinstance(getattr(node.value, "value", None), str):
            in_docstrings.update(range(node.lineno, node.end_lineno + 1))
    lines = enumerate(source.splitlines(), 1)
    return sum(1 for number, line in lines if line.strip() and number not in in_docstrings)


def test_the_source_stays_below_its_stored_size() -> None:
    assert sum(lines_of_code(path.read_text(encoding="utf-8")) for path in files()) <= MAX_LINES


def test_docstrings_and_blank_lines_do_not_count() -> None:
    source = '"""A module."""\n\nA = 1\n"""Two\nlines."""\n# A comment.\nB = """Two\nlines."""\n'
    assert lines_of_code(source) == 4
