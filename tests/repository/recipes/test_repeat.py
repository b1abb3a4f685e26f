"""One command repeats the stored figures, and the outdated ones are known by name."""

from __future__ import annotations

import importlib.util
from pathlib import Path

import pytest

from bench import pages, repeat, stored
from bench.parts import DATA, PARTS, Part, modules_in
from thinwire.errors import ConfigError, ThinwireError

OUTDATED: set[str] = set()
"""`python -m bench.repeat PART --outdated` measures one again; then take it off this list."""
STEP = """
import os, pathlib, sys
file = pathlib.Path(sys.argv[1])
with file.open("a") as out:
    out.write("ran" + os.environ["THINWIRE_BENCH_AGAIN"])
sys.exit(file.with_suffix(".fails").exists())
"""


def test_only_the_listed_parts_are_outdated() -> None:
    assert {name for name, part in PARTS.items() if part.outdated()} == OUTDATED


def test_every_stored_row_belongs_to_a_part() -> None:
    left = set()
    for page in pages.PAGES:
        repeated = [row for part in PARTS.values() if part.page == page for row in part.rows()]
        others = [row for row in stored.rows_of(page) if row not in repeated]
        left |= {(page, row.get("table", row["command"])) for row in others}
    assert left == set()


def test_every_part_names_modules_and_folders_that_exist() -> None:
    for part in PARTS.values():
        assert part.folders() <= DATA.keys()
        for command in part.commands:
            (module,) = modules_in(command)
            assert importlib.util.find_spec(module) is not None, module


def test_a_new_rule_outdates_the_default_and_keeps_the_baselines(
    tmp_path: Path, monkeypatch
) -> None:
    for method in ("ddp", "IsoLoCo"):
        stored.store("a", "python -m bench.suite.run", {"method": method}, {}, tmp_path)
    assert len(stored.reusable("a", tmp_path)) == 2
    assert "earlier rule" not in stored.source(stored.rows_of("a", tmp_path))
    monkeypatch.setattr(stored, "RULE", stored.RULE + 1)
    assert [row["method"] for row in stored.reusable("a", tmp_path)] == ["ddp"]
    assert "earlier rule" in stored.source(stored.rows_of("a", tmp_path))


def test_a_repetition_keeps_only_the_rows_of_its_commit(tmp_path: Path, monkeypatch) -> None:
    stored.store("a", "python -m a", {"seed": 0}, {}, tmp_path)
    monkeypatch.setitem(stored.origin(), "commit", "next")
    stored.store("a", "python -m a", {"seed": 1}, {}, tmp_path)
    monkeypatch.setenv(stored.AGAIN, "1")
    assert [row["seed"] for row in stored.reusable("a", tmp_path)] == [1]


def test_a_repeated_search_keeps_no_trial_of_the_earlier_one(tmp_path: Path, monkeypatch) -> None:
    def search(commit: str, method: str, rates: list[float]) -> None:
        monkeypatch.setattr(stored, "origin", lambda: {"commit": commit})
        for lr in rates:
            stored.store("a", "", {"method": method, "lr": lr}, {}, tmp_path)
        stored.discard_skipped("a", tmp_path, method=method)

    monkeypatch.setenv(stored.AGAIN, "1")
    search("old", "DDP", [0.1, 0.2])
    search("old", "QSGD", [0.1])
    search("new", "DDP", [0.2, 0.4])
    trials = [(row["method"], row["lr"]) for row in stored.rows_of("a", tmp_path)]
    assert trials == [("DDP", 0.2), ("DDP", 0.4), ("QSGD", 0.1)]


def test_a_repetition_continues_with_the_command_that_failed(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "step.py").write_text(STEP)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    parts = {"both": Part("a", 1, "", ["step {text}/first", "step {text}/second"])}
    data = tmp_path / "my data"
    journal = tmp_path / "journal"
    with pytest.raises(ConfigError, match=r"both needs .*text with"):
        repeat.repeat(parts, data, journal, again=True)
    (data / "text").mkdir(parents=True)
    (data / "text" / "second.fails").touch()
    with pytest.raises(ThinwireError, match="second'` ended with 1"):
        repeat.repeat(parts, data, journal, again=True)
    (data / "text" / "second.fails").unlink()
    repeat.repeat(parts, data, journal, again=True)
    assert (data / "text" / "first").read_text() == "ran1"
    assert (data / "text" / "second").read_text() == "ran1ran1"
