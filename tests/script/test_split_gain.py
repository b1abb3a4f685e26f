"""Split steps that save no time give way to shards, if that pays and no checkpoint exists."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from safetensors.torch import load_file

from tests.cli.test_run_join import line_with, machines  # noqa: F401
from tests.ports import free_port
from tests.script.test_come_and_go import TWO_RANKS
from thinwire.base.store import open_store
from thinwire.bucket.driver import Driver
from thinwire.script.joined.split import vote
from thinwire.script.joined.split.gain import restart_pays

exhaustive = pytest.mark.exhaustive
PYTHON = (sys.executable,)
SCRIPT = """
import json, math, os, sys, time, torch
from torch import nn
from thinwire.script.joined.split import gain

gain.MIN_SECONDS_SAVED = -math.inf
kind = sys.argv[1]
if "LOCAL_RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
x, seen = torch.randn(2560, 8), []
model = wrapped = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 1))
if "LOCAL_RANK" in os.environ:
    wrapped = nn.parallel.DistributedDataParallel(model)
parts = model if kind == "optimizers" else [model]
optimizers = [torch.optim.AdamW(part.parameters(), 0.002) for part in parts]
loader = torch.utils.data.DataLoader(range(2560), 16, shuffle=True)
steps = len(loader)
schedule = torch.optim.lr_scheduler.LinearLR(optimizers[0], 1.0, 0.0, steps)
time.sleep(20 if kind == "late" and steps < 160 else 0)
losses = []

def loss_of(rows):
    seen.append(rows.tolist())
    time.sleep(0.15 if steps == 160 and len(seen) < 100 else 0.01)
    losses.append(model(x).square().mean().item())
    return wrapped(x[rows]).square().mean()

if kind == "Trainer":
    from transformers import Trainer, TrainingArguments

    class Own(Trainer):
        def compute_loss(self, model, inputs, **_):
            return loss_of(inputs["input"])

    given = TrainingArguments(
        "out", num_train_epochs=1, per_device_train_batch_size=16, save_strategy="no", use_cpu=True
    )
    Own(model, given, train_dataset=[{"input": n} for n in range(2560)],
        optimizers=(optimizers[0], schedule)).train()
else:
    for rows in loader:
        model.zero_grad()
        loss_of(rows).backward()
        optimizers[0].step()
        if kind == "optimizers":
            optimizers[1].step()
        schedule.step()
        if kind == "saves" and len(seen) == 10:
            torch.save(model.state_dict(), "checkpoint.pt")
end = model.state_dict()["0.weight"].tolist()
if os.environ.get("RANK", "0") == "0":
    print(json.dumps({"seen": seen, "lr": schedule.get_last_lr(), "end": end, "losses": losses}))
if wrapped is not model:
    torch.distributed.destroy_process_group()
"""


def trained(machines, python, kinds, batches):  # noqa: F811
    Path("train.py").write_text(SCRIPT)
    pytest.importorskip("grpc")
    address = f"127.0.0.1:{free_port()}"
    started = []
    for n, place in enumerate([f"run --listen {address}", address]):
        options = f"--join {place} --key key --machine {n}/2 --batch split"
        started.append(machines.start(options, *python, "train.py", kinds[n]))
        line_with("this is machine", started[-1].stderr)
    outputs, logs = zip(*(each.communicate(timeout=300) for each in started), strict=True)
    assert [each.returncode for each in started] == [0, 0], logs
    found = [json.loads(output.splitlines()[-1]) for output in outputs]
    for each in found:
        assert len(each["seen"]) == batches
        assert each["lr"] == [0.0]
        assert each["end"] == found[0]["end"]
        # The steps before a restart have left nothing in the model.
        assert each["losses"][1] == pytest.approx(each["losses"][0], rel=0.1)
        assert each["losses"][-1] < each["losses"][0] / 2
    assert {row for each in found for rows in each["seen"] for row in rows} == {*range(2560)}
    return found[0], logs


@pytest.mark.slow
@pytest.mark.parametrize(
    ("python", "kinds"),
    [
        (PYTHON, ("loop", "loop")),
        pytest.param(PYTHON, ("loop", "late"), marks=exhaustive),
        pytest.param(PYTHON, ("optimizers", "optimizers"), marks=exhaustive),
        pytest.param(PYTHON, ("Trainer", "Trainer"), marks=exhaustive),
        pytest.param(TWO_RANKS, ("loop", "loop"), marks=exhaustive),
    ],
)
def test_the_run_starts_again_with_shards(machines, python, kinds) -> None:  # noqa: F811
    found, logs = trained(machines, python, kinds, batches=80)
    for log in logs:
        assert log.count("the command starts again") == 1
        (warning,) = re.findall(r".*\[(?:whole-steps|machine-away|different-\w+)\]", log)
        assert "not split, since a part of a step has proved" in warning
    subprocess.run(
        [*PYTHON, "-m", "thinwire_cli", "export", "run", "model", "--key", "key"], check=True
    )
    assert found["end"] in [each.tolist() for each in load_file("model/model.safetensors").values()]


@pytest.mark.slow
@exhaustive
@pytest.mark.parametrize("kinds", [("loop", "saves"), ("saves", "loop")])
def test_a_checkpoint_on_any_machine_keeps_the_steps_split(machines, kinds) -> None:  # noqa: F811
    _, logs = trained(machines, PYTHON, kinds, batches=160)
    assert "starts again" not in "".join(logs)
    assert "".join(logs).count("splitting saves almost none") == 1


@pytest.mark.parametrize(
    ("step", "steps", "step_seconds", "startup", "pays"),
    [
        (50, 10_000, 0.05, 30, True),
        (50, 10_000, 0.05, 200, False),
        (4000, 10_000, 0.05, 30, False),
        (50, 1000, 0.05, 0, False),
        (40, 100, 60, 0, False),
        (50, 0, 60, 0, False),
    ],
)
def test_a_restart_must_save_minutes(step, steps, step_seconds, startup, pays) -> None:
    assert restart_pays(step, steps, 2, step_seconds, startup) is pays


@pytest.mark.parametrize(("other", "result"), [(b"2", 2), (b"1", 0), (b"0", 0), (None, 0)])
def test_all_machines_find_one_result(tmp_path, monkeypatch, other, result) -> None:
    monkeypatch.setattr(vote, "VOTE_TIMEOUT", 0.0)
    store = open_store(tmp_path)
    drive = Driver(store, 0.0).drive
    if other is not None:
        store.create("machines/plans/vote-1", other)
    assert drive(vote.result_of_vote(0, 2)) == 0
    assert drive(vote.cast_vote(0, 2, optimizers=2)) == result
    # It comes late, or has crashed after its vote.
    assert drive(vote.cast_vote(1, 2, optimizers=2)) == result
