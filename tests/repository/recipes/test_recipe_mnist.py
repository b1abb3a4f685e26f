"""The MNIST recipe in small: runs, figures, tables, and what is left of them a second time."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import mnist_schemes
import mnist_table
import pytest
from mnist_schemes import DRAWN, FIGURES, SCHEMES, file_of, protocol_a, protocol_b, runs_of

import thinwire as tw
from tests.helpers.mnist_files import write_digits
from tests.repository.recipes.programs import program
from thinwire.cli.research.train.mnist import Setting
from thinwire.runs import read_runs

mnist_run = program("mnist")
SEEDS = range(2)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return write_digits(tmp_path, zipped=False)


def log_of(folder: Path, setting: Setting, errors: list[float], done: bool = True) -> None:
    """A run's log with these test errors, made without a run."""
    about = {"task": mnist_run.TASK, "method": setting.preset, "parameters": 7850}
    with tw.RunLog("mnist", setting.seed, vars(setting), folder / file_of(setting), **about) as log:
        for n, error in enumerate(errors, 1):
            cost = {"uplink": 1000 * n * setting.H, "bits": 8000 * n * setting.H}
            log.write("evaluation", step=8 * n, round=n, test_error=error, **cost)
    if not done:
        file = folder / file_of(setting)
        file.write_text("".join(file.read_text().splitlines(keepends=True)[:-1]))


def test_every_operator_h_and_clock_is_there() -> None:
    names = {s.name for s in SCHEMES}
    for operator in mnist_schemes.VALUES.values():
        assert {f"{operator}, H={H}" for H in (1, 2, 4, 8)} <= names
        assert {f"{operator}, gaps in [1, {H}]" for H in (2, 4, 8)} <= names
    assert {f"EF-Sign, H={H}" for H in (1, 2, 4, 8)} | {"SGD"} <= names
    assert {name for group in FIGURES.values() for name in group} == {s.name for s in DRAWN}
    assert len({s.setting for s in SCHEMES}) == len(SCHEMES)


def test_runs_have_logs_of_their_own_and_shared_ones_where_they_are_the_same() -> None:
    a = {file_of(s) for _, s in runs_of(protocol_a, SCHEMES, SEEDS, 100)}
    b = {file_of(s) for _, s in runs_of(protocol_b, SCHEMES, SEEDS, 100)}
    assert len(a) == 2 * len(SCHEMES)
    assert len(b) == 4 * len(a)
    assert len(a & b) == 2 * sum(s.setting.H == 8 for s in SCHEMES)


def test_cost_is_taken_where_three_evaluations_average_the_target(tmp_path: Path) -> None:
    setting = Setting()
    log_of(tmp_path, setting, [0.2, 0.12, 0.08, 0.09, 0.05])
    found = mnist_run.cost_to(0.10, tmp_path / file_of(setting))
    assert (found["step"], found["reached"], found["uplink"]) == (32, True, 32_000)
    assert not mnist_run.cost_to(0.01, tmp_path / file_of(setting))["reached"]


def test_a_cut_log_is_run_again_and_a_whole_one_is_not(tmp_path: Path) -> None:
    whole, cut = Setting(seed=1), Setting(seed=2)
    log_of(tmp_path, whole, [0.1])
    log_of(tmp_path, cut, [0.1], done=False)
    assert mnist_run.finished(tmp_path / file_of(whole))
    assert not mnist_run.finished(tmp_path / file_of(cut))
    assert not mnist_run.finished(tmp_path / "none.jsonl")


def test_tables_and_goals_say_what_was_measured() -> None:
    def look(setting: Setting) -> dict[str, object]:
        cost = {"vanilla": 5000, "qsparse_local_sgd": 40 // setting.H}.get(setting.preset, 100)
        return {"step": 100, "bits": cost * 8e6, "uplink": cost * 1e6, "reached": True}

    found = mnist_table.rows(SCHEMES, SEEDS, 2500, look)
    (line,) = [line for line in mnist_table.table(found["a"]) if line.startswith("| SignTopK, H=8")]
    assert "2/2" in line
    assert "1000.0x / 1000.0x" in line
    goals, short = mnist_table.goals(found, {})
    assert any("SignTopK, H=8 against SGD, bits | 1000x | 1000x +- 0 |" in g for g in goals)
    assert "(a) SignTopK, H=8 against SGD, bits" not in short
    assert "(a) SignTopK, gaps in [1, 8] against SGD, bits" in short
    assert "Measured: 8.00x and 1000x with one shared step size" in mnist_table.reading(found)[0]


def test_a_goal_too_close_to_call_is_decided_by_more_seeds() -> None:
    def look(setting: Setting) -> dict[str, object]:
        own, vanilla = setting.preset == "qsparse_async", setting.preset == "vanilla"
        # By the first five seeds 7.9, and 8.1 by twenty.
        cost = (5.0 / 7.9 if setting.seed < 5 else 5.0 / 8.17) if own else 5.0
        cost = (5000.0 if vanilla else cost) * (1.05 if setting.seed % 2 else 0.95)
        return {"step": 100, "bits": cost * 1e6, "uplink": cost * 1e3, "reached": True}

    names = {"SGD", "TopK, H=1", "SignTopK, gaps in [1, 8]"}
    schemes = [s for s in SCHEMES if s.name in names]
    found = mnist_table.rows(schemes, range(5), 100, look)
    again = mnist_table.settings_again(found, schemes, range(5), 100, look)
    assert {s.name for s, _ in again["a"]} == names - {"SGD"}
    assert again["b"] == []
    more = {"a": [mnist_table.row(s, at, range(20), look) for s, at in again["a"]]}
    goals, short = mnist_table.goals(found, more)
    (line,) = [g for g in goals if "8x |" in g]
    assert "| 8.10x +- 0.13 by 20 seeds; 7.9" in line
    assert "(a) SignTopK, gaps in [1, 8] against TopK, H=1, bits" not in short
    assert not any(mnist_table.settings_again(found, schemes, range(20), 100, look).values())


def test_two_seeds_choose_a_step_size_and_all_of_them_measure_it() -> None:
    asked: set[tuple[float, int]] = set()

    def look(setting: Setting) -> dict[str, object]:
        asked.add((setting.step_size, setting.seed))
        best = setting.step_size == 0.75
        return {"step": 8, "bits": 1e6 if best else 2e6, "uplink": 1e3, "reached": True}

    (scheme,) = [s for s in SCHEMES if s.name == "SignTopK, H=4"]
    (line,) = mnist_table.rows([scheme], range(5), 100, look)["b"]
    assert (line.step_size, line.seeds) == (0.75, 5)
    assert {seed for c, seed in asked if c == 1.5} == {0, 1}


@pytest.mark.slow
@pytest.mark.exhaustive
def test_one_command_draws_every_figure_and_a_second_runs_nothing_again(
    folder: Path, tmp_path: Path
) -> None:
    out = tmp_path / "runs"
    given = ["--data", folder, "--quick", "--steps", "16", "--out", out,
             "--results", tmp_path / "r" / "RESULTS.md", "--processes", "1"]  # fmt: skip
    command = [sys.executable, mnist_run.__file__, *map(str, given)]
    said = subprocess.run(command, capture_output=True, text=True, timeout=400, check=True).stderr
    assert f"{len(DRAWN)} of {len(DRAWN)} runs done" in said
    assert "step 16 of 16, round" in said
    pictures = {file.stem for file in (tmp_path / "r" / "figures").glob("*.png")}
    assert pictures == set(FIGURES)
    logs = {file: file.read_bytes() for file in out.glob("*.jsonl")}
    assert len(logs) == len(DRAWN)
    # A second command would also draw all of it again.
    mnist_run.measure(mnist_run.asked(command[2:]))
    assert {file: file.read_bytes() for file in out.glob("*.jsonl")} == logs
    for file in logs:
        (run,), notes = read_runs([file])
        assert notes == []
        last = set(run.evaluations[-1])
        assert {"epoch", "uplink", "bits", "link_seconds", "loss", "test_error"} <= last


def test_missing_data_is_one_sentence(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match=r"mnist: .*no such file; expected there the four IDX"):
        mnist_run.main(["--data", str(tmp_path), "--out", str(tmp_path / "runs")])
    assert not (tmp_path / "runs").exists()


@pytest.mark.parametrize(("values", "bits"), [("exact", 32), ("scaled", 4), ("unscaled", 4)])
def test_values_are_said_in_as_many_bits(values: str, bits: int) -> None:
    compressor, _ = Setting(values=values).method
    fixed = compressor.fixed_width_bits(7850)
    assert fixed == 40 * (13 + bits) + (32 if values != "exact" else 0)
    with pytest.raises(tw.ConfigError, match="can send its values in only one way"):
        replace(Setting(preset="topk_sgd"), values=values)
