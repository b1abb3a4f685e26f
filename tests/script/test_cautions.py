"""A run warns if it is of a kind that ends far above one machine's loss."""

import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import accumulate

import pytest
import torch
from torch.nn import functional

from tests.helpers.ports import free_port
from thinwire.script.join_mode.data.batch_size import warning_for
from thinwire.script.precision import LossFall

FALLS = [2.0] * 36 + [0.001] * 500


def follow(losses, every=1, loss_of=functional.mse_loss):
    fall = LossFall()
    outputs = torch.zeros(2, 3, requires_grad=True)
    # As a trainer does, which divides by its accumulation.
    fall.look_at(loss_of(outputs, torch.ones(2, 3)) / 4)
    for steps, total in list(enumerate(accumulate(losses), 1))[::every]:
        fall.step_ends(total, steps)


@pytest.mark.parametrize("every", [1, 7], ids=["a CPU", "a GPU, whose losses arrive later"])
def test_a_loss_that_falls_by_orders_of_magnitude_is_named_once(every, caplog) -> None:
    follow(FALLS, every)
    (text,) = caplog.messages
    assert text.startswith("the training loss has fallen from 2 to 0.001.")
    assert text.endswith("[precise-regression]")


@pytest.mark.parametrize(
    "losses",
    [
        [11.0] * 8 + [2.5] * 500,
        [1.0] * 8 + [0.0001, 0.5] * 250,
        [1.0] * 4 + [-1] * 32 + [1e-5] * 99,
    ],
    ids=["noisy data", "some easy batches", "either sign"],
)
def test_other_losses_are_not(losses, caplog) -> None:
    follow(losses)
    assert not caplog.messages


@pytest.mark.parametrize(
    "loss_of", [functional.cross_entropy, functional.binary_cross_entropy_with_logits]
)
def test_nor_is_a_classifier_that_memorizes_its_data(loss_of, caplog) -> None:
    follow(FALLS, loss_of=loss_of)
    assert not caplog.messages


@pytest.mark.parametrize(
    ("steps", "factor", "warns"), [(32, 4.0, True), (100, 4.0, False), (32, 1.1, False)]
)
def test_a_run_of_a_few_rounds_is_told_that_one_machine_does_better(steps, factor, warns) -> None:
    assert bool(warning_for(steps, factor)) == warns


SCRIPT = """
import os
import torch
import torch.distributed as dist

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
torch.manual_seed(int(os.environ.get("RANK", 0)))
rows = torch.randn(96 * 32, 4)
if "RANK" in os.environ:
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
loader = torch.utils.data.DataLoader(rows, 32, shuffle=True)
for x in loader:
    optimizer.zero_grad()
    torch.nn.functional.mse_loss(model(x), x.sum(1, keepdim=True)).backward()
    optimizer.step()

import gc, sys
from thinwire.local_steps.worker.worker import Worker
ratios = {w.step_ratio for w in gc.get_objects() if type(w) is Worker}
print(f"ratios {ratios}", file=sys.stderr)
"""


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.parametrize(
    ("mode", "names"),
    [("join", ["precise-regression", "short-run"]), ("DDP", ["precise-regression"])],
)
def test_the_command_gives_these_warnings_and_knows_whether_steps_are_missing(
    mode, names, tmp_path
) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    run = [sys.executable, "-m", "thinwire.cli", "run"]
    commands = [[*run, "--join", "run", "--machine", f"{n}/2", sys.executable] for n in range(2)]
    if mode == "DDP":
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
        master = ["--master-addr=127.0.0.1", f"--master-port={free_port()}"]
        commands = [[*run, "--ranks-per-worker", "1", *torchrun, *master]]
    environment = os.environ | {"XDG_CACHE_HOME": str(tmp_path), "GLOO_SOCKET_IFNAME": "lo"}

    def log_of(command):
        given = {"cwd": tmp_path, "env": environment, "capture_output": True, "text": True}
        return subprocess.run([*command, "train.py"], timeout=300, check=True, **given).stderr

    with ThreadPoolExecutor() as pool:
        log, *_ = pool.map(log_of, commands)
    assert sorted(re.findall(r" \[(precise-regression|short-run)\]$", log, re.MULTILINE)) == names
    assert ("ratios {2.0}" if mode == "join" else "ratios {1.0}") in log
