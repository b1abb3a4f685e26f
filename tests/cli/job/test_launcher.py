"""One command runs the papers' methods on three machines, over a real sshd."""

import os
import signal

import pytest
import torch

from bench.netlab.ssh_lan import HOSTS, SSHD, Lan, ended, ip
from tests.cli.test_run_join import line_with
from tests.helpers import forked
from tests.helpers.waiting import until
from tests.integration.netlab.netlab_hosts import CAN_MAKE_NAMESPACES

pytestmark = [
    pytest.mark.network,
    pytest.mark.skipif(not (SSHD and CAN_MAKE_NAMESPACES), reason="needs root, ip netns and sshd"),
]
PAPERS = ("qsparse_local_sgd", "qsparse_async", "qprsgd_ring", "qprsgd_gossip")
RUN = ("thinwire", "run", "--hosts", "pc2,pc3")
DDP = """
import json, os, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
layer = torch.nn.Linear(8, 1)
first = 0
if os.path.exists("out/last.pt"):
    first, weights = torch.load("out/last.pt")
    layer.load_state_dict(weights)
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.SGD(model.parameters(), 0.05)
# Before the loop.
for step in range(first + 1, 161):
    x = torch.randn(16, 8)
    optimizer.zero_grad()
    (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
    optimizer.step()
    if step == 5 and not rank:
        os.makedirs("out")
        torch.save((step, layer.state_dict()), "out/last.pt")
    print(f"step {step} of {dist.get_world_size()} ranks", flush=True)
    time.sleep(os.path.exists(HELD) and step > 5)
model.eval()
torch.save(layer.weight.detach(), "model.pt")
print("has a key:", bool(json.loads(os.environ["THINWIRE_RUN"])["key"]))
dist.destroy_process_group()
"""
TRAINERS = {
    "accelerate": """
from accelerate import Accelerator
accelerator = Accelerator()
optimizer = torch.optim.SGD(model.parameters(), 0.05)
wrapped, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(data, 4))
for batch in loader:
    optimizer.zero_grad()
    accelerator.backward(wrapped(**batch)["loss"])
    optimizer.step()
wrapped.eval()
""",
    "transformers": """
from transformers import Trainer, TrainingArguments
arguments = TrainingArguments(
    "out", per_device_train_batch_size=4, num_train_epochs=1, learning_rate=0.1, report_to=[]
)
Trainer(model, arguments, train_dataset=data).train()
""",
    "lightning": """
import lightning
class Task(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = model
    def training_step(self, batch):
        return self.model(**batch)["loss"]
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)
lightning.Trainer(max_epochs=1, logger=False).fit(Task(), DataLoader(data, 4))
""",
}
MODEL = """
import torch
from torch.utils.data import DataLoader
class Model(torch.nn.Linear):
    def forward(self, x):
        self.samples += len(x)
        return {"loss": (super().forward(x) - x.sum(1, keepdim=True)).square().mean()}
torch.manual_seed(0)
data = [{"x": x} for x in torch.randn(960, 8)]
model = Model(8, 1)
model.samples = 0
TRAINING
assert model.samples == 320
torch.save(model.weight.detach(), "model.pt")
"""


@pytest.fixture
def lan(tmp_path):
    with Lan(tmp_path) as lan:
        lan.set_up()
        lan.install("forked-python", forked.python())
        (lan.project / "train.py").write_text(DDP.replace("HELD", repr(str(tmp_path / "held"))))
        (lan.project / ".gitignore").write_text("out/\n")
        yield lan


def trained_models(lan) -> list[torch.Tensor]:
    models = [torch.load(folder / "model.pt") for folder in (lan.project, *map(lan.copy_on, HOSTS))]
    for model in models:
        torch.testing.assert_close(model, torch.ones(1, 8), rtol=0, atol=0.1)
    assert lan.commands() == []
    return models


@pytest.mark.in_ci("qsparse_async", "qprsgd_ring")
@pytest.mark.parametrize("preset", PAPERS)
def test_a_method_of_the_papers_trains_on_three_machines(lan, preset) -> None:
    output = ended(lan.start(*RUN, "--preset", preset, "forked-python", "train.py"))
    assert "step 160 of 3 ranks" in output
    assert "has a key: True" in output
    assert "[pc" not in output
    assert "finished, at step 1" in ended(lan.start("thinwire", "status"))
    first, *others = trained_models(lan)
    if preset in ("qsparse_local_sgd", "qprsgd_ring"):  # The other two leave each worker its own.
        assert all(map(first.equal, others))


@pytest.mark.parametrize("library", TRAINERS)
@pytest.mark.in_ci("lightning")
def test_a_trainers_script_needs_no_change(lan, library) -> None:
    pytest.importorskip(library)
    (lan.project / "train.py").write_text(MODEL.replace("TRAINING", TRAINERS[library]))
    lan.install("trainer-python", forked.python(*forked.TRAINERS))
    ended(lan.start(*RUN, "--preset", "qprsgd_ring", "trainer-python", "train.py"))
    first, *others = trained_models(lan)
    assert all(map(first.equal, others))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "line",
    [
        "model.register_comm_hook(state := tw.GradientHookState(model), tw.gradient_hook)\n"
        "assert type(model).__init__.__module__.startswith('torch') and model.reducer",
        "model = layer; optimizer = tw.LocalSGD(model, optimizer, **tw.qprsgd_ring(H=4))",
    ],
    ids=["hook", "LocalSGD"],
)
def test_a_script_that_calls_thinwire_starts_with_two_ranks_on_each_machine(lan, line) -> None:
    script = lan.project / "train.py"
    text = script.read_text().replace("# Before the loop.", f"import thinwire as tw\n{line}")
    if "LocalSGD" in line:
        text = text.replace("torch.nn.parallel.DistributedDataParallel(layer)", "layer")
    script.write_text(text)
    output = ended(lan.start(*RUN, "torchrun", "--nproc-per-node", "2", "train.py"))
    assert "step 160 of 6 ranks" in output
    assert ("not encrypted" in output) == ("hook" in line)
    trained_models(lan)


def test_a_job_restarts_after_a_reboot_and_ends_with_ctrl_c(lan) -> None:
    (lan.folder / "held").touch()
    started = lan.start(*RUN, "--restart", "--preset", "qprsgd_ring", "python", "train.py")
    line_with("step 7 of", started.stdout)
    lan.switch_off("pc3")
    line_with("the connection to pc3 is lost, which ends the job. The job starts", started.stdout)
    lan.switch_on("pc3")
    line_with("starting 3 ranks", started.stdout)
    assert "step 6 of" in line_with("step ", started.stdout)
    assert (lan.copy_on("pc2") / "out" / "last.pt").exists()
    assert "with the preset qprsgd_ring" in (status := ended(lan.start("thinwire", "status")))
    assert "pc2, pc3: running" in status
    os.killpg(started.pid, signal.SIGINT)
    ended(started, -signal.SIGINT)
    until(lambda: lan.commands() == [])


@pytest.mark.exhaustive
def test_a_host_that_dies_ends_the_command_with_its_name(lan) -> None:
    (lan.folder / "held").touch()
    started = lan.start(*RUN, "--preset", "qprsgd_gossip", "python", "train.py")
    line_with("step 7 of", started.stdout)
    lan.switch_off("pc2")
    assert ended(started, 2).endswith("the connection to pc2 is lost, which ends the job\n")
    until(lambda: lan.commands() == [])


def test_a_slow_host_is_named_and_so_is_the_checkpoint_that_it_lacks(lan) -> None:
    (lan.project / "out").mkdir()
    torch.save((150, torch.nn.Linear(8, 1).state_dict()), lan.project / "out" / "last.pt")
    script = lan.project / "train.py"
    is_slow = "time.sleep(15 * int(os.environ['RANK']))\ndist.init_"
    script.write_text(script.read_text().replace("dist.init_", is_slow))
    command = (*RUN[:-1], "pc2", "--preset", "qprsgd_ring", "forked-python", "train.py")
    output = ended(lan.start(*command), 2)
    assert "waiting for the script on pc2 to reach init_process_group" in output
    assert "lacks out/last.pt" in output.splitlines()[-1]


def test_a_blocked_connection_is_named_before_anything_trains(lan) -> None:
    ip("-n", lan.spaces["pc2"], "route", "add", "prohibit", "10.77.0.3")
    output = ended(lan.start(*RUN, "--preset", "qprsgd_ring", "python", "train.py"), 2)
    assert "pc2 cannot connect to pc3 at 10.77.0.3" in output
    assert "firewall" in output
    assert "step" not in output
