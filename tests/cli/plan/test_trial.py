"""`thinwire plan COMMAND` measures a script, and leaves its folder as it was."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from thinwire.base.link import Link
from thinwire.cli import main
from thinwire.cli.plan.forecasts import LINKS, forecast_run
from thinwire.coordination.machine.trial import TrialResult
from thinwire.sync.gradients.widths import WIDTHS

SCRIPT = """
import os, shutil, sys, time, torch
from pathlib import Path

shutil.rmtree("out")
os.makedirs("out")
from safetensors.torch import save_file
save_file({}, "out/best.pt")
log = open("log.txt", "w")
model = torch.nn.Linear(8, 8)
if "coupled" in sys.argv:
    model = torch.nn.Sequential(model, torch.nn.Softmax(0))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step, x in enumerate(torch.utils.data.DataLoader(torch.randn(16 * 40, 8), 16)):
    y = model(x)
    loss = y.square().mean()
    if "coupled" in sys.argv:
        loss = torch.nn.functional.cross_entropy(y @ y.T, torch.arange(len(y)))
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    print(step, file=log)
    print(step, file=open("all.txt", "a"))
    for name in ("out/best.pt", f"out/{step}.pt"):
        torch.save(model.state_dict(), name)
"""
TRIAL = TrialResult(
    parameters=10_000_000,
    parts=[(1 / 8, 0.125), (1 / 2, 0.5), (1, 1.0)],
    items=8,
    unit="sample",
    capacity=4,
    coding=[(bits, 0.01) for bits in WIDTHS],
)


def contents() -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in Path().rglob("*") if file.is_file()}


@pytest.fixture
def plan(tmp_path, monkeypatch):
    (tmp_path / "project" / "out").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    pytest.importorskip("safetensors")
    Path("train.py").write_text(SCRIPT)
    for name in ("out/best.pt", "log.txt", "all.txt"):
        Path(name).write_text("true")

    def run(*words):
        own = [sys.executable, "-m", "thinwire.cli", "plan", "--json", "../plan.json"]
        command = [*own, sys.executable, *words]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    return run


@pytest.mark.network
def test_a_script_is_measured_and_its_files_stay(plan) -> None:
    before = contents()
    done = plan("train.py")
    assert done.returncode == 0, done.stderr
    assert contents() == before
    assert sorted(os.listdir()) == ["all.txt", "log.txt", "out", "train.py"]
    assert "72 parameters" in done.stdout
    assert "yes, by the 16 samples of a step" in done.stdout
    found = json.loads(Path("../plan.json").read_text())
    assert [fraction for fraction, _ in found["trial"]["parts"]] == [1 / 8, 1 / 4, 1 / 2, 1]
    cells = [(row["machines"], row["link"]) for row in found["results"]]
    assert cells == [(machines, link) for machines in "248" for link in LINKS]


@pytest.mark.network
def test_a_script_that_cannot_be_split_or_fails_gets_no_table(plan) -> None:
    said = " ".join(plan("train.py", "coupled").stdout.split())
    assert re.search(r"no, since the Sequential .+ depend on the other samples", said)
    assert "Train this job on one machine." in said
    assert "Expected speedup" not in said
    failed = plan("-c", "1 / 0")
    assert (failed.returncode, "ZeroDivisionError" in failed.stderr) == (2, True)
    assert "before it took five steps" in " ".join(plan("-c", "pass").stderr.split())


def test_a_forecast_names_its_bottleneck() -> None:
    fast = LINKS["10 Gbit/s"]
    assert forecast_run([TRIAL] * 2, fast).speedup == pytest.approx(1.94, abs=0.03)
    with_optimizer = TRIAL._replace(parts=[(1 / 8, 0.56), (1, 1.0)])
    slow_codec = TRIAL._replace(coding=[(bits, 0.2) for bits in WIDTHS])
    jobs = [[TRIAL] * 2, [TRIAL] * 8, [with_optimizer] * 2, [slow_codec] * 2]
    found = [forecast_run(trials, fast).bottleneck for trials in jobs]
    assert found == ["none", "batch size", "fixed costs", "compression"]
    assert forecast_run([TRIAL] * 2, Link(1e9, 0.035)).bottleneck == "link"


def test_a_slower_machine_takes_a_smaller_part() -> None:
    slower = TRIAL._replace(parts=[(fraction, 3 * seconds) for fraction, seconds in TRIAL.parts])
    assert forecast_run([TRIAL, slower], Link(1e11)).speedup == pytest.approx(4 / 3, abs=0.03)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("", "give your command"),
        ("--params 1M python a.py", "--params describes a job"),
        ("--hosts pc2", "--hosts needs your command"),
        ("--send data python a.py", "add that option"),
    ],
)
def test_options_that_do_not_go_together_are_refused(words, expected, capsys) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["plan", *words.split()])
    assert expected in capsys.readouterr().err
