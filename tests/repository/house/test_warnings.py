"""Every warning has a name, and the manual explains every name."""

from __future__ import annotations

import ast
import logging
import re
import warnings
from typing import get_args

from tests.repository.house.house_source import (
    SRC,
    dotted_name,
    files,
    module_of,
    nodes_of,
    tree_of,
)
from thinwire.base.warning import WarningName, log_warning, warn

NAMES = set(get_args(WarningName))
HOME = SRC / "thinwire" / "base" / "warning.py"
OTHERS = [path for path in files() if path != HOME]
TAKE_A_NAME = {"log_warning", "warn", "warn_once", "_warn", "with_name"}


def bypasses(tree: ast.AST) -> list[int]:
    """Returns the lines that could warn without a name."""
    named = {
        node.func
        for node in nodes_of(tree)
        if isinstance(node, ast.Call) and node.args and isinstance(node.args[0], ast.Call)
        if dotted_name(node.args[0].func) == "with_name"
    }
    found = []
    for node in nodes_of(tree):
        if isinstance(node, ast.ImportFrom) and node.module in ("logging", "warnings"):
            found.append(node.lineno)
        elif isinstance(node, ast.Attribute) and node not in named:
            of_library = re.fullmatch(r"(warnings|logging|LOG)\.warn\w*", dotted_name(node))
            if of_library or node.attr in ("warning", "WARNING", "WARN"):
                found.append(node.lineno)
    return found


def test_no_warning_bypasses_the_names() -> None:
    assert [(module_of(path), line) for path in OTHERS for line in bypasses(tree_of(path))] == []


def test_bypasses_finds_each_way_to_warn() -> None:
    for code in (
        "LOG.warning('a')",
        "say = self._log.warning",
        "LOG.log(logging.WARNING, 'a')",
        "warnings.warn('a')",
        "from warnings import warn",
    ):
        assert bypasses(ast.parse(code)) == [1], code
    assert bypasses(ast.parse("warnings.warn(with_name('a', 'b')); log_warning('a', 'b')")) == []


def test_every_name_is_used() -> None:
    calls = (n for path in OTHERS for n in nodes_of(tree_of(path)) if isinstance(n, ast.Call))
    used = set()
    for call in calls:
        is_partial = dotted_name(call.func) == "partial"
        function, *args = call.args if is_partial else [call.func, *call.args]
        if args and dotted_name(function).rpartition(".")[2] in TAKE_A_NAME:
            used.add(getattr(args[0], "value", None))
    assert NAMES - used == set()


def test_the_manual_has_one_row_for_each_name() -> None:
    page = (SRC.parent / "docs/reference/errors-and-warnings.md").read_text(encoding="utf-8")
    section = page.partition("\n## Warnings\n")[2].partition("\n## ")[0]
    assert re.findall(r"^\| \[`([a-z-]+)`\]\(", section, re.MULTILINE) == sorted(NAMES)


def test_a_logged_warning_ends_with_its_name_unless_it_is_mild(caplog) -> None:
    caplog.set_level(logging.INFO, "thinwire")
    log_warning("waiting", "rank %d waits", 1)
    log_warning("waiting", "100 % sure", log=logging.getLogger("thinwire.hub"))
    log_warning("waiting", "rank %d waits", 2, mild=True)
    assert caplog.record_tuples == [
        ("thinwire", logging.WARNING, "rank 1 waits [waiting]"),
        ("thinwire.hub", logging.WARNING, "100 % sure [waiting]"),
        ("thinwire", logging.INFO, "rank 2 waits"),
    ]
    assert {record.pathname for record in caplog.records} == {__file__}


def test_a_filter_matches_the_start_of_a_text_or_its_name() -> None:
    with warnings.catch_warnings(record=True) as seen:
        warnings.simplefilter("always")
        warnings.filterwarnings("ignore", message="each rank trains")
        warnings.filterwarnings("ignore", message=r".*\[own-buffers\]")
        warn("no-rounds", "each rank trains alone")
        warn("own-buffers", "training changes the buffers")
        warn("no-rounds", "no round runs")
    found = [(each.category, str(each.message), each.filename) for each in seen]
    assert found == [(UserWarning, "no round runs [no-rounds]", __file__)]
