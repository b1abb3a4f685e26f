"""Programs that call `connect` on several machines end at one machine's weights."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tests.helpers import forked
from tests.helpers.ports import free_port
from tests.helpers.waiting import until
from thinwire.cli import main
from thinwire.cli.invite import invitation_in

pytestmark = [pytest.mark.network, pytest.mark.skipif(sys.platform != "linux", reason="forks")]
HERE = Path(__file__).parent
GPT = [HERE.parents[2] / "examples" / "gpt.py"]
LOADER = """
import os, sys, torch, thinwire as tw
from torch import nn

torch.manual_seed(0)
features = int(os.environ.get("FEATURES", 8))
x = torch.randn(200, features)
data = torch.utils.data.TensorDataset(x, x.roll(1, 1).sin(), (x[:, 0] > -0.5).long())
loader = torch.utils.data.DataLoader(data, 24, shuffle=True)
width = int(os.environ.get("WIDTH", 32))
calls = []

class Counted(nn.Tanh):
    def forward(self, x):
        calls.append(len(x))
        return super().forward(x)

model = nn.Sequential(nn.Linear(features, width), Counted(), nn.Linear(width, features))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.8)
scaler = torch.amp.GradScaler("cpu", enabled="SCALED" in os.environ)
options = {"listen": os.environ.get("LISTEN"), "min_bits": 1}
with tw.connect(model, optimizer, scheduler, scaler, **options) as run:
    for epoch in run.epochs(6):
        print("epoch", epoch)
        for x, y, mask in run.batches(loader):
            if run.step == 2:
                model[0].bias.requires_grad_(False)
            if run.step == int(os.environ.get("BREAKS", -1)):
                os.environ.pop("BREAKS")
                break
            loss = ((model(x) - y).square().mean(1) * mask).sum() / mask.sum().clamp(min=1)
            scaler.scale(loss).backward()
            last = run.all_reduce({"loss": loss}, weight=mask.sum())
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        scheduler.step()
    who = run.map(lambda n: (n, run.machine), range(6))
last["calls"] = len(calls)
torch.save({"model": model.state_dict(), "who": who, "stopped": run.stopped, **last}, "gpt.pt")
"""


class Machines:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.address = f"127.0.0.1:{free_port()}"
        self.folder = root / "first" / f"thinwire-run-{self.address.partition(':')[2]}"
        self.processes = {}
        self.loader = [root / "loader.py"]
        self.loader[0].write_text(LOADER)

    def start(self, name, words, prefix=None, **variables):
        (disk := self.root / name).mkdir(exist_ok=True)
        python = [forked.python()]
        if prefix is not None:
            python = [sys.executable, "-m", "thinwire.cli", "run", *prefix, sys.executable]
        own = {"XDG_CACHE_HOME": disk, "OMP_NUM_THREADS": 1, **variables}
        with (disk / "log").open("w") as log:
            self.processes[name] = subprocess.Popen(
                [*python, HERE / "loop.py", *words], cwd=disk, stdout=log, stderr=log,
                env=os.environ | {key: str(value) for key, value in own.items()},
            )  # fmt: skip

    def join(self, name, words, prefix=None, **variables):
        self.await_steps()
        self.start(name, words, prefix, THINWIRE_JOIN=invitation_in(self.folder).text, **variables)

    def await_steps(self):
        first = self.processes["first"]
        until(lambda: (self.root / "first" / "waits").exists() or first.poll() is not None, 120)
        assert first.poll() is None, self.log("first")

    def log(self, name):
        return (self.root / name / "log").read_text()

    def saved(self, name):
        assert self.processes[name].wait(180) == 0, self.log(name)
        return torch.load(self.root / name / "gpt.pt")


@pytest.fixture
def machines(tmp_path):
    pytest.importorskip("grpc")
    yield (machines := Machines(tmp_path))
    for name, process in machines.processes.items():
        print(f"--- {name}\n{machines.log(name)}")
        process.kill()
        process.wait()


def exit_code(words) -> int:
    with pytest.raises(SystemExit) as exited:
        main(words)
    return exited.value.code or 0


def apart(first, second) -> float:
    return max((first[name] - second[name]).abs().max().item() for name in first)


def test_the_gpt_ends_at_one_machines_weights_though_one_of_three_is_killed(machines) -> None:
    machines.start("alone", GPT)
    machines.start("first", GPT, ["--listen", machines.address], TEST_AWAITS=3)
    machines.join("second", GPT)
    machines.join("killed", GPT, TEST_DIES=20)
    alone, first, second = map(machines.saved, ("alone", "first", "second"))
    assert machines.processes["killed"].wait() != 0
    assert "machines: 3" in machines.log("first")
    assert "step 9:" not in machines.log("second")
    for name in ("model", "ema"):
        assert apart(first[name], second[name]) == 0
        assert apart(first[name], alone[name]) < 1e-3
    assert "machines-differ" not in machines.log("first")


def test_a_loader_and_a_weight_give_the_same_under_thinwire_run(machines) -> None:
    machines.start("alone", machines.loader)
    machines.start("first", machines.loader, ["--listen", machines.address], TEST_AWAITS=2)
    machines.join("second", machines.loader, SCALED=1)
    alone, first, second = map(machines.saved, ("alone", "first", "second"))
    assert apart(first["model"], second["model"]) == 0
    assert apart(first["model"], alone["model"]) < 1e-4
    assert first["loss"] == second["loss"] == pytest.approx(alone["loss"], rel=1e-3)
    assert first["calls"] == alone["calls"]  # `thinwire run` leaves the model's calls alone.
    assert first["who"] == second["who"]
    assert [n for n, _ in first["who"]] == [*range(6)]
    assert {machine for _, machine in first["who"]} == {0, 1}
    assert "epoch 0" not in machines.log("second")
    assert "]\n" not in machines.log("first") + machines.log("second")


def test_low_rank_gradients_outlast_a_join_a_death_and_a_loss_scale(machines) -> None:
    shared = {"FEATURES": 64, "WIDTH": 256, "TEST_SLOW_LINK": 1}
    machines.start("alone", machines.loader, **shared)
    machines.start("first", machines.loader, LISTEN=machines.address, TEST_AWAITS=3, **shared)
    machines.join("second", machines.loader, SCALED=1, **shared)
    machines.join("killed", machines.loader, TEST_DIES=25, **shared)
    alone, first, second = map(machines.saved, ("alone", "first", "second"))
    assert "with 1-bit gradients" in machines.log("first")
    assert apart(first["model"], second["model"]) == 0
    assert first["loss"] == pytest.approx(alone["loss"], rel=0.05)
    assert "machines-differ" not in machines.log("first")


def test_another_model_is_refused_and_the_first_computes_the_plain_bits(machines) -> None:
    machines.start("alone", machines.loader)
    machines.start("first", machines.loader, LISTEN=machines.address, TEST_AWAITS=2)
    machines.join("second", machines.loader, WIDTH=16)
    assert machines.processes["second"].wait(120) == 1
    assert "parameter '0.weight' is of shape (16, 8) on machine 1, and" in machines.log("second")
    (machines.root / "first" / "go").touch()
    assert apart(machines.saved("first")["model"], machines.saved("alone")["model"]) == 0


def test_status_export_and_stop_work_and_the_run_resumes_to_the_plain_bits(machines, capsys):
    machines.start("alone", machines.loader)
    machines.start("first", machines.loader, LISTEN=machines.address, TEST_AWAITS=2)
    machines.await_steps()
    folder = str(machines.folder)
    until(lambda: exit_code(["status", folder]) == 0 and "training" in capsys.readouterr().out)
    assert exit_code(["export", folder, str(machines.root / "early")]) == 0
    assert exit_code(["stop", folder]) == 0
    assert machines.saved("first")["stopped"]
    machines.start("first", machines.loader, LISTEN=machines.address)
    alone = machines.saved("alone")["model"]
    assert apart(machines.saved("first")["model"], alone) == 0
    assert "stored state is at step" in machines.log("first")
    assert exit_code(["export", folder, str(machines.root / "final")]) == 0
    load_file = pytest.importorskip("safetensors.torch").load_file
    assert apart(alone, load_file(machines.root / "final" / "model.safetensors")) == 0


def test_a_machine_that_leaves_its_loop_alone_fails_and_the_other_trains_on(machines) -> None:
    machines.start("first", machines.loader, LISTEN=machines.address, TEST_AWAITS=2)
    machines.join("second", machines.loader, BREAKS=40)
    assert machines.processes["second"].wait(120) == 1
    why = "at step 40, this machine is at index 0 of its loop number 6, and machine 0 at index 4"
    assert why in machines.log("second")
    assert "enumerate()" in machines.log("second")
    assert machines.saved("first")["who"] == [(n, 0) for n in range(6)]
