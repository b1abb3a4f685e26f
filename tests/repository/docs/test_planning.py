"""The plans for join mode that the manual shows are those that its commands print."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from thinwire.cli import main

PAGE = (Path(__file__).parents[3] / "docs/guides/plan-a-run.md").read_text(encoding="utf-8")


def test_the_plans_for_join_mode_are_printed_as_shown(capsys) -> None:
    samples = re.findall(r"^thinwire (plan --join .*)\n```\n\n```text\n([^`]*)", PAGE, re.MULTILINE)
    assert len(samples) == 2
    for command, shown in samples:
        with pytest.raises(SystemExit) as stop:
            main(command.split())
        assert not stop.value.code
        assert shown in capsys.readouterr().out
