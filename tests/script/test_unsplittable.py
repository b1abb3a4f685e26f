"""A reason against split steps that shows after `len(loader)` leaves them to one machine."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.script.test_come_and_go import TWO_RANKS
from tests.script.test_synchronous import ended, machines, run  # noqa: F401

pytestmark = pytest.mark.network
exhaustive = pytest.mark.exhaustive
SCRIPT = """
import json, os, sys, torch
from torch import nn

kind = sys.argv[1]
if "LOCAL_RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
x, seen = torch.randn(96, 8), []
loader = torch.utils.data.DataLoader(range(96), 8, shuffle=True)
steps = len(loader)
layers = {"BatchNorm": nn.BatchNorm1d(8), "centered": nn.Softmax(0)}
model = nn.Sequential(nn.Linear(8, 8), layers.get(kind, nn.Tanh()))
wrapped = model
if "LOCAL_RANK" in os.environ:
    wrapped = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), 0.02)
schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps)

def loss_of(rows):
    seen.append(rows.tolist())
    return wrapped(x[rows]).square().mean()

for rows in loader:
    optimizer.zero_grad()
    loss_of(rows).backward()
    optimizer.step()
    schedule.step()
found = {"seen": seen, "lr": schedule.get_last_lr(), "end": model.state_dict()["0.weight"].tolist()}
if os.environ.get("RANK", "0") == "0":
    print(json.dumps(found))
if wrapped is not model:
    torch.distributed.destroy_process_group()
"""
PYTHON = (sys.executable,)
COMPARES = r"the Sequential that line \d+ of \S*train.py calls has outputs for a sample that depend"


@pytest.mark.parametrize(
    ("python", "kind", "why"),
    [
        (PYTHON, "centered", COMPARES),
        pytest.param(PYTHON, "BatchNorm", r"gets too few rows: BatchNorm", marks=exhaustive),
        pytest.param(TWO_RANKS, "centered", COMPARES, marks=exhaustive),
    ],
)
def test_machines_that_start_together_train_as_one(run, python, kind, why) -> None:  # noqa: F811
    Path("train.py").write_text(SCRIPT)
    run.command = lambda _: [*python, "train.py", kind]
    first, second = run.listen("--machines 2"), run.join()
    (output,), (log,) = ended(first)
    second.communicate(timeout=200)
    log = " ".join(log.split())
    assert len(re.findall(f"cannot be split, since {why}", log)) == 1, log
    assert "--batch keep" in log
    assert "so it is sharded" not in log
    alone = subprocess.check_output(run.command(""), text=True)
    assert json.loads(output.splitlines()[-1]) == json.loads(alone.splitlines()[-1])
