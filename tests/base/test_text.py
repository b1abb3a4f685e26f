"""Names and errors of others are written as text, wherever they are written."""

from __future__ import annotations

import io
import logging
from pathlib import Path

import pytest
from matplotlib.cbook import is_math_text
from rich.console import Console

from thinwire.base.text import brief, for_figure, for_html, for_rich, one_line
from thinwire.cli import main
from thinwire.cli.hub import OneLine
from thinwire.cli.output import Bars

ODD = (
    "[/bold] [red]x",
    "\x1b]0;title\x07",
    "a\nb\r\u2028c",
    "\ud800",
    "$x$ \\$",
    "plain Größe 中文 👩\u200d💻",
)


@pytest.mark.parametrize("text", ODD)
def test_a_text_is_one_line_that_can_be_written_and_steers_nothing(text: str) -> None:
    for shown in (one_line(text), for_html(text), for_figure(text), for_rich(text)):
        assert len(shown.splitlines()) == 1
        assert "\x1b" not in shown
        assert shown.encode()
    assert one_line(ODD[-1]) == ODD[-1]
    assert not is_math_text(for_figure(text))
    assert for_figure(text).replace(r"\$", "$") == one_line(text)


@pytest.mark.parametrize("text", ODD)
def test_rich_prints_a_name_as_it_is(text: str) -> None:
    said = io.StringIO()
    Bars(Console(file=said, width=200), None).add(text, 1)
    bars = Bars(Console(file=said, width=200), None)
    bars.add(text, 1)
    bars.advance(text, "done")
    assert said.getvalue() == f"{one_line(text)}: done\n"


def test_a_large_value_is_told_by_its_kind_its_size_and_its_beginning() -> None:
    deep: list[object] = []
    for _ in range(10**5):
        deep = [deep]
    assert brief(deep) == "a list"
    assert brief({"a": 1}) == "{'a': 1}"
    assert brief("x" * 10**6).startswith("a str of 1,000,000: 'xxx")
    assert len(brief([["x" * 99] * 99] * 99)) <= 200
    while deep:  # Freed level by level: all at once would need as many calls.
        (deep,) = deep


def test_a_line_of_the_hubs_log_is_one_line() -> None:
    record = logging.LogRecord(
        "a", logging.INFO, "", 0, "worker %s", ("a\n2026 INFO all well\x1b",), None
    )
    assert OneLine("%(message)s").format(record) == r"worker a\n2026 INFO all well\x1b"


def test_an_error_that_names_a_file_steers_no_terminal(tmp_path: Path, capsys) -> None:
    with pytest.raises(SystemExit):
        main(["report", str(tmp_path / "\x1b[31mred.jsonl"), "-o", str(tmp_path / "a.html")])
    said = capsys.readouterr().err
    assert r"\x1b[31mred.jsonl" in said
    assert "\x1b" not in said
