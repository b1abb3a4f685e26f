"""The manual's program with snapshots runs, and goes on when it is started again."""

from __future__ import annotations

import logging
import re
from pathlib import Path

import thinwire

PAGE = Path(thinwire.__file__).parents[2] / "docs" / "python" / "localsgd.md"


def test_the_pages_program_runs_and_goes_on(tmp_path: Path, monkeypatch, caplog) -> None:
    section = PAGE.read_text(encoding="utf-8").partition("\n## Snapshots\n")[2]
    blocks = re.findall(r"```python\n(.*?)```", section.partition("\n## ")[0], re.DOTALL)
    assert blocks
    monkeypatch.chdir(tmp_path)
    caplog.set_level(logging.INFO, "thinwire")
    program = "\n".join(blocks)
    exec(program, {})
    assert "there is no snapshot yet; the next snapshot is due at step 56" in caplog.text
    assert "the run ended; its last snapshot is of step 96" in caplog.text
    exec(program.replace("loader.epoch < 3", "loader.epoch < 4"), {})
    assert "resumed at step 96, round 12; the next snapshot is due at step 104" in caplog.text
