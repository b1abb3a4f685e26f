"""A reason against split steps that shows after `len(loader)` restarts the command with shards."""

import json
import re
import sys
from pathlib import Path

import pytest

from tests.cli.test_run_join import machines  # noqa: F401
from tests.script.test_come_and_go import TWO_RANKS

pytestmark = pytest.mark.slow
exhaustive = pytest.mark.exhaustive
SCRIPT = """
import json, os, sys, time, torch
from torch import nn

kind = sys.argv[1]
if "LOCAL_RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
x, seen = torch.randn(96, 8), []
loader = torch.utils.data.DataLoader(range(96), 8, shuffle=True)
steps = len(loader)
model = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8) if kind == "BatchNorm" else nn.Tanh())
wrapped = model
if "LOCAL_RANK" in os.environ:
    wrapped = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), 0.02)
schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps)

def loss_of(rows):
    seen.append(rows.tolist())
    open(kind, "w").close()
    awaited = {"finder": "follower", "follower": "run/machines/plans/0"}.get(kind, ".")
    for _ in range(600):
        time.sleep(0 if os.path.exists(awaited) else 0.1)
    y = wrapped(x[rows])
    return (y @ y.T if kind in ("pairs", "finder", "Trainer") else y).square().mean()

if kind == "Trainer":
    from transformers import Trainer, TrainingArguments

    class Own(Trainer):
        def compute_loss(self, model, inputs, **_):
            return loss_of(inputs["input"])

    given = TrainingArguments("out", num_train_epochs=1, save_strategy="no", use_cpu=True)
    Own(model, given, train_dataset=[{"input": n} for n in range(96)],
        optimizers=(optimizer, schedule)).train()
else:
    for rows in loader:
        if kind == "skips" and len(rows) < 8:
            continue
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
COMPARES = "the loss compares the samples"


@pytest.mark.parametrize(
    ("python", "kinds", "why"),
    [
        # The second machine finds no reason itself, and learns of it at its first step.
        (PYTHON, ("finder", "follower"), COMPARES),
        pytest.param(PYTHON, ("BatchNorm", "BatchNorm"), "BatchNorm", marks=exhaustive),
        pytest.param(PYTHON, ("skips", "skips"), "the script has not trained", marks=exhaustive),
        pytest.param(PYTHON, ("Trainer", "Trainer"), COMPARES, marks=exhaustive),
        pytest.param(TWO_RANKS, ("pairs", "pairs"), COMPARES, marks=exhaustive),
    ],
)
def test_each_sample_trains_once_in_a_whole_batch(machines, python, kinds, why) -> None:  # noqa: F811
    Path("train.py").write_text(SCRIPT)
    started = [
        machines.start(f"--join run --machine {n}/2 --batch split --H 2", *python, "train.py", kind)
        for n, kind in enumerate(kinds)
    ]
    found, restarts = [], []
    for machine in started:
        out, log = machine.communicate(timeout=300)
        assert machine.returncode == 0, log
        restarts.append(log.count("the command starts again"))
        (warning,) = re.findall(r".*\[whole-steps\]", log)
        assert f"not split, since {why}" in warning
        found.append(json.loads(out.splitlines()[-1]))
    assert max(restarts) == 1  # A machine may learn the choice before its script reads a length.
    batches = found[0]["seen"] + found[1]["seen"]
    assert list(map(len, batches)) == [8] * 12
    assert sorted(row for rows in batches for row in rows) == list(range(96))
    assert found[0]["lr"] == found[1]["lr"] == [0.0]
    assert found[0]["end"] == found[1]["end"]
