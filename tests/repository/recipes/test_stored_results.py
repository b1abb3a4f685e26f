"""Pages in bench/results say what their stored rows say, and so does the README."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest

from bench import ROOT, pages, stored, tuning
from bench.headline import headline_picture
from bench.scoreboard import host
from bench.scoreboard import page as scoreboard
from bench.scoreboard.jobs import DDP, THINWIRE
from tests.repository.recipes import RECIPES
from thinwire.errors import ThinwireError


def test_every_stored_file_has_a_page_and_no_other_page_has_results() -> None:
    texts = [stored.FOLDER.joinpath(f"{name}.md").read_text("utf-8") for name in pages.PAGES]
    pictures = {"headline.png", *re.findall(r"\(([\w-]+\.png)\)", "".join(texts))}
    files = {f"{name}.{kind}" for name in pages.PAGES for kind in ("json", "md")}
    assert {file.name for file in stored.FOLDER.iterdir()} == files | pictures | {"README.md"}
    assert [*ROOT.glob("bench/**/RESULTS*"), *RECIPES.glob("**/RESULTS*")] == []


@pytest.mark.parametrize("name", pages.PAGES)
def test_a_page_is_generated_from_rows_that_name_their_origin(name: str) -> None:
    rows = stored.rows_of(name)
    page = stored.page_text(pages.PAGES[name](rows))
    assert (stored.FOLDER / f"{name}.md").read_text(encoding="utf-8") == page
    assert all(re.fullmatch("[0-9a-f]{8}", row["commit"]) for row in rows)
    assert all(row["command"] and row["machine"] for row in rows)
    assert not re.search(r"\bnan\b|\| not run ", page)
    assert f"results/{name}.md" in (ROOT / "docs/reference/results.md").read_text(encoding="utf-8")
    assert f"({name}.md)" in (stored.FOLDER / "README.md").read_text(encoding="utf-8")


def test_the_readme_has_the_stored_figures() -> None:
    text = (ROOT / "README.md").read_text(encoding="utf-8")
    claims = re.findall(r"\[(\d[^]]*)\]\((bench/results/\w+\.md)", text)
    assert len(claims) >= 2
    for claim, page in claims:
        held = set(re.findall(r"\d+(?:\.\d+)?", (ROOT / page).read_text(encoding="utf-8")))
        assert set(re.findall(r"\d+(?:\.\d+)?", claim)) <= held, claim
    assert {page for _, page in claims} == {f"bench/results/{scoreboard.NAME}.md"}


@pytest.mark.parametrize(
    ("speedup", "loss_ratio", "has_fallen"),
    [(1.75, 1.01, False), (1.6, 1.0, True), (1.9, 1.03, True)],
)
def test_the_scoreboard_marks_a_slower_run_and_a_higher_loss(
    speedup, loss_ratio, has_fallen
) -> None:
    earlier = [
        {"job": "lora", "method": method, "speedup": 1.8, "loss_ratio": 1.0}
        for method in (THINWIRE, DDP)
    ]
    rows = [{**row, "speedup": speedup, "loss_ratio": loss_ratio} for row in earlier]
    _, own, of_ddp = scoreboard.comparison(rows, earlier).splitlines()
    assert f"{speedup:.2f}x   1.80x" in own
    assert ("FALLEN" in own, "FALLEN" in of_ddp) == (has_fallen, False)


def test_the_picture_of_the_lora_tutorial_has_the_stored_times() -> None:
    text = (ROOT / "docs/getting-started/fine-tune-with-lora.md").read_text(encoding="utf-8")
    (picture,) = re.findall(r"!\[.*", text)
    times = (
        headline_picture.seconds_of(stored.rows_of(scoreboard.NAME), m)
        for m in headline_picture.STYLES
    )
    assert re.findall(r"(\d+) s\b", picture) == [f"{each:.0f}" for each in times]


def test_the_page_of_the_peers_has_the_size_of_its_model() -> None:
    pytest.importorskip("PIL")
    from bench.suite import suite_tasks as suite

    gpt = suite.GPT(suite.Shape(**pages.peers_page.SHAPE), 0)
    assert sum(p.numel() for p in gpt.parameters()) == pages.peers_page.PARAMETERS


def test_every_experiment_has_stored_a_result() -> None:
    commands = " ".join(row["command"] for name in pages.PAGES for row in stored.rows_of(name))
    scripts = [f for f in ROOT.glob("bench/*.py") if "__main__" in f.read_text(encoding="utf-8")]
    unused = {f.name for f in scripts if f"bench.{f.stem}" not in commands}
    assert unused == {"pages.py", "repeat.py", "two_gpus.py"}


def test_the_search_ends_between_two_worse_values_and_scores_each_once() -> None:
    asked = []
    assert tuning.climb(range(9), 6, lambda n: asked.append(n) or -abs(n - 3)) == 3
    assert sorted(asked) == [2, 3, 4, 5, 6, 7]
    assert tuning.climb(range(9), 6, lambda n: n) == 8


def test_a_row_replaces_the_one_with_its_key_and_names_its_origin(tmp_path: Path) -> None:
    for seed, loss in ((0, 3.0), (1, 2.0), (0, 1.0)):
        stored.store("a", "python a.py", {"seed": seed}, {"loss": loss}, tmp_path)
    rows = stored.rows_of("a", tmp_path)
    assert [(row["seed"], row["loss"]) for row in rows] == [(0, 1.0), (1, 2.0)]
    assert rows[0].keys() == {"seed", "loss", "command", "commit", "machine", "rule"}


@pytest.mark.exhaustive
@pytest.mark.slow
def test_the_suite_trains_a_task_with_ddp_and_with_workers() -> None:
    from bench.suite import run as suite

    task = replace(suite.tasks()["gpt-adamw"], steps=32)
    runs = suite.Run("ddp", 1, H=1), suite.Run("isoloco", 2)
    dense, thin = (suite.train(task, run, seed=0) for run in runs)
    assert max(dense["loss"], thin["loss"]) < 6
    assert thin["fewer_bytes"] > 50


def test_no_benchmark_changes_the_import_path() -> None:
    # With bench/ on it, transformers takes bench/kernels.py for the library of that name.
    files = sorted(ROOT.glob("bench/**/*.py"))
    assert [file for file in files if "sys.path" in file.read_text(encoding="utf-8")] == []


def test_benchmarks_import_each_other_by_their_full_names() -> None:
    files = sorted(ROOT.glob("bench/**/*.py"))
    for file in files:
        text = file.read_text(encoding="utf-8")
        imported = re.findall(r"^ *(?:import|from) (\w+)", text, re.MULTILINE)
        assert {*imported} & {each.stem for each in files} == set(), file


def test_the_scoreboard_discards_a_job_on_a_busy_host(monkeypatch) -> None:
    readings = iter([(50.0, 900.0), (55.0, 1000.0), (55.0, 1000.0), (85.0, 1100.0)])
    monkeypatch.setattr(host, "_stolen_and_wanted_seconds", readings.__next__)
    with host.on_quiet_host("demo"):
        pass
    with pytest.raises(ThinwireError, match=r"30% .* job lora"), host.on_quiet_host("lora"):
        pass
