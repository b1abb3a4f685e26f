"""Pages in bench/results say what their stored rows say, and so does the README."""

from __future__ import annotations

import importlib
import importlib.util
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from tests.recipes import RECIPES

pytest.importorskip("PIL")
ROOT = RECIPES.parent
sys.path += [str(ROOT / "bench"), str(ROOT / "bench" / "suite")]
stored = importlib.import_module("stored")
PAGES = {"suite": "suite_page", "in_time": "in_time", "evening": "evening"}


def test_every_stored_file_has_a_page() -> None:
    assert {file.stem for file in stored.FOLDER.iterdir()} == PAGES.keys()


@pytest.mark.parametrize("name", PAGES)
def test_a_page_is_generated_from_its_rows(name: str) -> None:
    page = importlib.import_module(PAGES[name]).page(stored.rows_of(name))
    assert (stored.FOLDER / f"{name}.md").read_text(encoding="utf-8") == stored.page_text(page)


def test_the_readme_has_the_suites_table() -> None:
    table = importlib.import_module("suite_page").by_workers(stored.rows_of("suite"), "isoloco")
    assert table in (ROOT / "README.md").read_text(encoding="utf-8")


def test_a_row_replaces_the_one_with_its_key_and_names_its_origin(tmp_path: Path) -> None:
    for seed, loss in ((0, 3.0), (1, 2.0), (0, 1.0)):
        stored.store("a", "python a.py", {"seed": seed}, {"loss": loss}, tmp_path)
    rows = stored.rows_of("a", tmp_path)
    assert [(row["seed"], row["loss"]) for row in rows] == [(0, 1.0), (1, 2.0)]
    assert rows[0].keys() == {"seed", "loss", "command", "commit", "machine"}


@pytest.mark.slow
def test_the_suite_trains_a_task_with_ddp_and_with_workers() -> None:
    spec = importlib.util.spec_from_file_location("suite_run", ROOT / "bench" / "suite" / "run.py")
    spec.loader.exec_module(suite := importlib.util.module_from_spec(spec))
    task = replace(suite.tasks(Path())["gpt-adamw"], steps=32)
    runs = suite.Run("ddp", 1, H=1), suite.Run("isoloco", 2)
    dense, thin = (suite.train(task, run, seed=0) for run in runs)
    assert max(dense["loss"], thin["loss"]) < 6
    assert thin["fewer_bytes"] > 50
