"""The log is quiet, and leaves progress bars whole."""

from __future__ import annotations

import io
import logging

import pytest
from tqdm import tqdm

from thinwire.base import log
from thinwire.base.command import VARIABLE


@pytest.mark.parametrize(("options", "shown"), [("{}", False), ('{"log": "run.jsonl"}', True)])
def test_a_detail_is_shown_only_with_a_log_file(options, shown, monkeypatch, caplog) -> None:
    monkeypatch.setenv(VARIABLE, options)
    with caplog.at_level(logging.INFO, "thinwire"):
        log.detail("H is %d", 8)
    assert ("H is 8" in caplog.text) == shown


def test_a_line_stands_alone_and_the_bar_is_drawn_again(monkeypatch) -> None:
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    monkeypatch.setattr(tqdm, "monitor_interval", 0)  # Its thread would outlive the test.
    with tqdm(total=9, file=(screen := io.StringIO())):
        log._Screen(screen).emit(logging.makeLogRecord({"msg": "a line of ours"}))
        before, after = screen.getvalue().split("\n")
    assert before.rpartition("\r")[2] == "a line of ours"
    assert "0/9" in after
