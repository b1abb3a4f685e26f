"""The commands of the first tutorial, and those for a cluster, run as they are printed."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest
import typer

from tests.repository.docs.test_readme import readme_commands
from tests.repository.docs.test_two_machines import ended, joined, machines  # noqa: F401
from thinwire.cli import app
from thinwire.cli.join.options import check, parse_join_options
from thinwire.cli.script_options import ScriptOptions

DOCS = Path(__file__).parents[3] / "docs"
TUTORIAL = "getting-started/train-on-two-machines.md"
CLUSTER = "guides/run-on-a-cluster.md"


def blocks(heading: str, language: str = "sh", page: str = TUTORIAL) -> list[str]:
    text = (DOCS / page).read_text(encoding="utf-8")
    (section,) = (part for part in text.split("\n## ") if part.startswith(heading))
    found = re.findall(rf"^```{language}\n(.*?)^```", section, re.DOTALL | re.MULTILINE)
    return [block.strip() for block in found]


@pytest.fixture
def with_script(machines):  # noqa: F811
    (script,) = blocks("Try it", "python")
    (machines.folder / "train.py").write_text(script)
    return machines


def assert_one_trained_model(text: str) -> None:
    first, second = re.findall(r"loss (\d\.\d{6})", text)
    assert first == second, text
    assert float(first) < 0.5, text  # A model that has learned nothing has 1.39.


@pytest.mark.network
def test_two_processes_of_a_laptop_train_one_model(with_script) -> None:
    listen, join = blocks("Try it")
    first = with_script.start("attic", listen)
    assert any("thinwire invite" in line for line in first.stdout)
    invitation = ended(with_script.start("attic", "thinwire invite")).text
    second = ended(with_script.start("attic", join.replace("...", invitation)))
    assert_one_trained_model(ended(first).text + second.text)


def test_the_commands_for_two_machines_are_those_that_the_readme_s_test_runs() -> None:
    assert blocks("Start the machines") == readme_commands()


def options_of(command: str) -> dict:
    words = shlex.split(command.replace("\\\n", "").partition("thinwire run ")[2])
    return typer.main.get_command(app).commands["run"].make_context("run", words).params


def test_the_commands_for_a_cluster_are_taken_and_slurm_numbers_the_machines(monkeypatch) -> None:
    (under_slurm,) = map(options_of, blocks("Use join mode", page=CLUSTER))
    prefix = options_of(blocks("Use DDP mode", page=CLUSTER)[-1])
    for name, value in (("STEP_NUM_NODES", "4"), ("STEP_NUM_TASKS", "4"), ("NODEID", "2")):
        monkeypatch.setenv(f"SLURM_{name}", value)
    command = list(under_slurm["command"])
    joining = parse_join_options(under_slurm["join"], None, under_slurm["machine"], False, command)
    check(joining, command, ScriptOptions())
    assert (joining.machine, joining.machines) == (2, 4)
    assert (prefix["join"], prefix["command"][0]) == (None, "torchrun")
