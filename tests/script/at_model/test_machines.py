"""A loop that looks at its batch gives one machine's figures and weights on real machines."""

import re
import subprocess
import sysconfig
from pathlib import Path

import pytest

from tests.cli.test_run_join import kill_group, line_with
from tests.helpers import forked
from tests.script.test_synchronous import ended, machines, run, thinwire, warnings_in  # noqa: F401

pytestmark = pytest.mark.network
AT_MODEL = r"split the \d+ rows of each call of the model"


@pytest.fixture
def looking(run):  # noqa: F811
    Path("looks").touch()
    return run


def hits_in(output):
    return [int(hits) for hits in re.findall(r"hits (\d+)", output)]


@pytest.mark.in_ci("plain", "ranks")
@pytest.mark.parametrize("style", ["plain", "by_hand", "accelerate", "ranks"])
def test_unequal_machines_print_the_figures_of_one(looking, style):
    looking.style = style
    outputs, logs = looking.together("--speed 2", "--speed 1")
    assert re.search(AT_MODEL, " ".join(logs[0].split())), logs
    assert warnings_in(logs) == set(), logs
    assert looking.distance(0, 1) < 0.02
    alone = hits_in(subprocess.check_output(looking.command("alone"), text=True))
    order = sorted if style == "ranks" else list  # The ranks print in any order.
    assert order(hits_in(outputs[0])) == pytest.approx(order(alone), abs=1)


@pytest.mark.in_ci("plain")
@pytest.mark.parametrize("style", ["plain", "ranks"])
def test_a_death_costs_no_samples(looking, style):
    looking.style = style
    looking.monkeypatch.setenv("MEET", "2")
    looking.steps = 24
    Path("held").touch()
    first = looking.listen("--machines 2 --speed 1")
    second = looking.join("--speed 1")
    for _ in range(16 if style == "ranks" else 8):
        line_with("hits", second.stdout)
    kill_group(second.pid)
    Path("held").unlink()
    ended(first)
    assert looking.distance(0) < 0.003


@pytest.mark.exhaustive
def test_a_batch_that_one_machine_skips_leaves_one_model(looking):
    looking.style = "fails_amid_accumulation"
    _, logs = looking.together("--speed 1", "--speed 1")
    assert warnings_in(logs) == {"machines-differ"}, logs
    assert looking.distance(0, 1) < 0.2


@pytest.mark.parametrize("option", ["", "--batch split"])
def test_a_loop_sees_parts_only_if_the_user_accepts_that(looking, option):
    script = Path("train.py")
    hook = "seen = []\nmodel[0].register_forward_hook(lambda *_: seen.append(0))\nlooks ="
    script.write_text(script.read_text().replace("looks =", hook))
    looking.style = "logs_a_norm"
    looking.steps = 6
    outputs, logs = looking.together(f"--speed 1 {option}", f"--speed 1 {option}")
    assert warnings_in(logs) == (set() if option else {"whole-steps"}), logs
    line = "cover only this machine's part" if option else "pass --batch split"
    assert line in " ".join(logs[0].split()), logs
    assert re.findall(r"computed (\d+)", outputs[0])[-1] == ("12" if option else "24")
    assert looking.distance(0) < 0.02


def test_a_machine_without_the_first_ones_way_is_refused(looking):
    first = looking.listen("--machines 2 --batch split")
    second = looking.join("")
    assert "--batch split" in second.communicate(timeout=120)[1]
    assert second.returncode
    kill_group(first.pid)


def test_the_other_way_is_a_new_experiment_that_keeps_the_old_run(run):  # noqa: F811
    run.style = "accelerate"
    run.steps = 60
    Path("held").touch()
    options = "--sync gradients --min-bits 16"
    first = run.listen(f"--machines 2 --batch split {options}")
    second = run.join(f"--batch split {options}")
    for _ in range(12):
        line_with("computed", first.stdout)
    thinwire("stop", "run")
    ended(first, second)
    Path("held").unlink()
    outputs, _ = ended(run.listen(f"--machines 2 {options}"), run.join(options))
    assert any(Path().glob("run.old-*"))
    assert all(output.count("computed 6") > 60 for output in outputs)
    assert run.distance(0, 1) < 0.003


DETECTOR = """
import sys
import torch
from torch import nn

class Detector(nn.Linear):
    def forward(self, batch):
        scores = super().forward(batch["images"])
        targets = torch.zeros_like(scores).index_add(0, batch["owners"], batch["objects"])
        return (scores - targets).square().mean(0)

def collate(images):
    owners = torch.arange(len(images)).repeat_interleave(2)
    images = torch.stack(images)
    return {"owners": owners, "objects": images[owners, :3], "images": images}

torch.manual_seed(0)
model = Detector(8, 3)
first = {name: tensor.clone() for name, tensor in model.state_dict().items()}
optimizer = torch.optim.SGD(model.parameters(), 0.05)
images = [*torch.randn(16 * int(sys.argv[3]), 8)]
for batch in torch.utils.data.DataLoader(images, 16, collate_fn=collate):
    optimizer.zero_grad()
    model(batch).sum().backward()
    optimizer.step()
torch.save({"first": first, "last": model.state_dict()}, f"{sys.argv[2]}.pt")
"""


@pytest.mark.in_ci("--batch split")
@pytest.mark.parametrize("option", ["", "--batch split"])
def test_a_model_without_rows_needs_the_split_in_the_loader(run, option):  # noqa: F811
    Path("train.py").write_text(DETECTOR)
    run.style = "labels"
    _, logs = ended(run.listen(f"--machines 2 --speed 1 {option}"), run.join(f"--speed 1 {option}"))
    assert ("split the 16 samples" if option else "pass --batch split") in logs[0], logs
    assert run.distance(0) < 0.01


@pytest.mark.in_ci("plain")
@pytest.mark.parametrize("style", ["plain", "ranks"])
def test_a_machine_that_joins_late_gets_rows_of_the_calls(looking, style):
    looking.style = style
    looking.steps = 200
    Path("held").touch()
    first = looking.listen("--speed 1 --min-bits 16 --sync gradients")
    for _ in range(8):
        line_with("hits", first.stdout)
    second = looking.join("--speed 1 --min-bits 16")
    line_with("take synchronous steps", first.stderr)
    Path("held").unlink()
    _, logs = ended(first, second)
    assert re.search(AT_MODEL, " ".join(logs[1].split())), logs
    assert int(re.findall(r"finished (\d+) synchronous steps", logs[1])[0]) > 20, logs
    assert warnings_in(logs) == set(), logs
    assert looking.distance(0, 1) < 0.003


HIDDEN = """
import sys
import torch
from torch import nn

def mixup(samples):
    x, y = torch.utils.data.default_collate(samples)
    weight = torch.rand(()) if "mixup" in style else 1.0
    return weight * x + (1 - weight) * x.roll(1, 0), weight * y + (1 - weight) * y.roll(1, 0)

class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(samples)

def loss_of(out, y, has_pairs=False):
    loss = (out - y).square().mean()
    if has_pairs:
        loss = loss + (out @ out.T).logsumexp(1).mean()
    return loss

style = sys.argv[1]
torch.manual_seed(0)
samples = [*zip(torch.randn(16 * int(sys.argv[3]), 8), torch.randn(16 * int(sys.argv[3]), 3))]
if __name__ == "__main__":
    model = nn.Linear(8, 3)
    first = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    data = Stream() if "stream" in style else samples
    loader = torch.utils.data.DataLoader(data, 16, collate_fn=mixup, num_workers="worker" in style)
    for step, (x, y) in enumerate(loader):
        optimizer.zero_grad()
        if style == "flag":
            loss = loss_of(model(x), y, step > 7)
        else:
            loss = loss_of(model(x), y)
        loss.backward()
        optimizer.step()
    torch.save({"first": first, "last": model.state_dict()}, f"{sys.argv[2]}.pt")
"""


@pytest.mark.in_ci("mixup_stream")
@pytest.mark.parametrize(
    "style", ["plain", "mixup", "mixup_worker", "mixup_stream", "mixup_stream_worker", "flag"]
)
def test_a_coupling_outside_the_loop_gives_the_model_of_one_machine(run, style):  # noqa: F811
    Path("train.py").write_text(HIDDEN)
    run.style = style
    options = "--speed 1 --min-bits 16"
    _, logs = ended(run.listen(f"--machines 2 {options}"), run.join(options))
    assert warnings_in(logs) == set(), logs
    assert "16 rows of each call" in logs[0], logs
    assert run.distance(0, 1) < 0.002


STAGES = """
import sys
import torch
from torch import nn

def classes(out, y):
    return nn.functional.cross_entropy(out, y)

def pairs(out, y):
    return nn.functional.cross_entropy(out @ out.T, torch.arange(len(y)))

def train(loss_of, optimizer):
    for step, (x, y) in enumerate(loader):
        loss_of(model(x), y).backward()
        if step % window == window - 1:
            optimizer.step()
            optimizer.zero_grad()

def train_twice_per_batch(optimizer, second):
    for x, y in loader:
        optimizer.zero_grad()
        classes(model(x), y).backward()
        optimizer.step()
        second.zero_grad()
        if "third" in style:
            classes(model(-x), y).backward()
        pairs(model(x), y).backward()
        second.step()

class Terms:
    extra = ()

    def __call__(self, out, y):
        return sum((term(out, y) for term in self.extra), classes(out, y))

def train_with_later_term(optimizer):
    terms = Terms()
    for step, (x, y) in enumerate(loader):
        setattr(terms, "extra", [pairs] * (step // 12))
        optimizer.zero_grad()
        terms(model(x), y).backward()
        optimizer.step()

def each_sample(out, y):
    return sum(classes(out[n, None], y[n, None]) for n in range(len(y))) / len(y)

def train_with_second_loader(optimizer):
    other = iter(short_loader)
    for x, y in loader:
        try:
            noise, _ = next(other)
        except StopIteration:
            other = iter(short_loader)
            noise, _ = next(other)
        optimizer.zero_grad()
        classes(model(x + noise), y).backward()
        optimizer.step()

style = sys.argv[1]
window = 3 if "window" in style else 1
torch.manual_seed(0)
size = 16 * 40 + 5 if "short" in style else 16 * (25 if "leftover" in style else 24)
samples = [*zip(torch.randn(size, 8), torch.arange(size) % 3)]
short_loader = torch.utils.data.DataLoader(samples[:160], 16) if "nested" in style else None
if __name__ == "__main__":
    model = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3))
    first = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    loader = torch.utils.data.DataLoader(samples, 16, num_workers=2 * ("worker" in style))
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    if "twice" in style:
        optimizer = torch.optim.SGD(model[0].parameters(), 0.05)
        train_twice_per_batch(optimizer, torch.optim.SGD(model[2].parameters(), 0.05))
    elif "setattr" in style:
        train_with_later_term(optimizer)
    elif "nested" in style:
        train_with_second_loader(optimizer)
    elif "short" in style:
        train(each_sample, optimizer)
    else:
        for loss_of in [classes] if "loop" in style else (classes, pairs):
            if "optimizer" in style:
                optimizer = torch.optim.SGD(model.parameters(), 0.05)
            train(loss_of, optimizer)
    if "loop" in style:
        train(pairs, optimizer)
    torch.save({"first": first, "last": model.state_dict()}, f"{sys.argv[2]}.pt")
"""


LATER = [
    "loop", "loop_worker", "loop_window_leftover", "function", "optimizer", "twice", "twice_worker",
    "twice_third", "short", "nested", "setattr",
]  # fmt: skip


@pytest.mark.in_ci("twice_third", "nested")
@pytest.mark.parametrize("style", LATER)
def test_a_loss_may_change_at_any_time(run, style):  # noqa: F811
    Path("train.py").write_text(STAGES)
    run.style = style
    options = "--speed 1 --min-bits 16"
    _, logs = ended(run.listen(f"--machines 2 {options}"), run.join(options))
    assert warnings_in(logs) == set(), logs
    assert "16 rows of each call" in logs[0], logs
    assert run.distance(0, 1) < 0.002


COSTS = """
import os, sys, time
import torch
from torch import nn

class Samples(torch.utils.data.TensorDataset):
    def __getitem__(self, index):
        time.sleep(0.005 * (style == "loader"))
        noise = int.from_bytes(os.urandom(1)) / 256 if style == "noise" and index >= 32 else 0
        return self.tensors[0][index] + noise

style = sys.argv[1]
torch.manual_seed(0)
model = nn.Linear(2, 2)
first = {name: tensor.clone() for name, tensor in model.state_dict().items()}
optimizer = torch.optim.SGD(model.parameters(), 0.05)
loss_of = lambda out: out[:, 0].square().mean()
if style == "compiled":
    loss_of = torch.compile(loss_of, backend="aot_eager", fullgraph=True)
for x in torch.utils.data.DataLoader(Samples(torch.randn(16 * 30, 2, 2)), 16):
    optimizer.zero_grad()
    loss_of(model(x)).backward()
    optimizer.step()
torch.save({"first": first, "last": model.state_dict()}, f"{sys.argv[2]}.pt")
"""


@pytest.mark.parametrize(
    ("style", "cause"), [("loader", "loads the whole batch"), ("noise", "get different batches")]
)
def test_the_log_says_once_why_the_split_gains_little(run, style, cause):  # noqa: F811
    Path("train.py").write_text(COSTS)
    run.style = style
    _, logs = ended(run.listen("--machines 2 --sync gradients"), run.join("--sync gradients"))
    (line,) = re.findall(r"gains little.*", logs[0])
    assert cause in line
    assert "--batch split" in line


def test_a_compiled_loss_gets_plain_outputs(run):  # noqa: F811
    Path("train.py").write_text(COSTS)
    run.style = "compiled"
    options = "--sync gradients --min-bits 16"
    _, logs = ended(run.listen(f"--machines 2 {options}"), run.join(options))
    assert "16 rows of each call" in logs[0], logs
    assert run.distance(0, 1) < 0.002


EXTENSION = """
#include <ATen/core/Tensor.h>
#include <torch/csrc/utils/pybind.h>
PYBIND11_MODULE(extension, m) {
  m.def("last", [](at::Tensor x) { return x.data_ptr<float>()[x.numel() - 1]; });
}
"""


@pytest.mark.exhaustive
def test_an_extension_reads_the_memory_of_whole_outputs(run):  # noqa: F811
    from torch.utils import cpp_extension

    Path("extension.cpp").write_text(EXTENSION)
    includes = [*cpp_extension.include_paths(), sysconfig.get_paths()["include"]]
    (libraries,) = cpp_extension.library_paths()
    options = [f"-I{each}" for each in includes] + [f"-L{libraries}", f"-Wl,-rpath,{libraries}"]
    command = ["g++", "-std=c++20", "-shared", "-fPIC", "extension.cpp", "-o", "extension.so"]
    subprocess.run([*command, *options, "-ltorch_python", "-ltorch_cpu", "-lc10"], check=True)
    script = COSTS.replace("out[:, 0]", "(out - extension.last(out))")
    Path("train.py").write_text(script.replace("import torch\n", "import torch, extension\n"))
    options = "--sync gradients --min-bits 16"
    _, logs = ended(run.listen(f"--machines 2 {options}"), run.join(options))
    assert "Traceback" not in logs[0], logs
    assert run.distance(0, 1) < 0.002


LIGHTNING = """
import sys
import lightning as L
import torch
from torch import nn

class Centered(nn.Module):
    def forward(self, x):
        return x - x.mean(0) if style == "centered" else x

class Module(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(8, 8), Centered(), nn.Tanh(), nn.Linear(8, 3))
        self.hits = 0

    def training_step(self, batch, index):
        out = self.net(batch[0])
        loss = nn.functional.cross_entropy(out, batch[1])
        self.log("loss", loss)
        # LINE
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

style = sys.argv[1]
torch.manual_seed(0)
samples = [*zip(torch.randn(16 * int(sys.argv[3]), 8), torch.arange(16 * int(sys.argv[3])) % 3)]
model = Module()
first = {name: tensor.clone() for name, tensor in model.state_dict().items()}
trainer = L.Trainer(max_epochs=1, accelerator="cpu", logger=False, enable_checkpointing=False)
trainer.fit(model, torch.utils.data.DataLoader(samples, 16))
torch.save({"first": first, "last": model.state_dict()}, f"{sys.argv[2]}.pt")
"""
LINES = {
    "hits": "self.hits += (out.argmax(1) == batch[1]).sum()",
    "pairs": "loss = loss + (out @ out.T).logsumexp(1).mean()",
}


OUTCOMES = {
    "plain": "16 rows of each call",
    "hits": "16 rows of each call",
    "pairs": "16 rows of each call",
    "centered": "[whole-steps]",
}


@pytest.mark.in_ci("hits")
@pytest.mark.parametrize("style", OUTCOMES)
def test_a_first_step_inside_a_closure_is_checked(run, style):  # noqa: F811
    pytest.importorskip("lightning")
    Path("train.py").write_text(LIGHTNING.replace("# LINE", LINES.get(style, "")))
    python = forked.script(True)
    run.command = lambda name: [*python, "train.py", style, name, "40"]
    options = "--speed 1 --min-bits 16"
    _, logs = ended(run.listen(f"--machines 2 {options}"), run.join(options))
    assert OUTCOMES[style] in logs[0], logs
    assert run.distance(0) < 0.002


GAN = """
import sys, torch
from torch import nn
torch.manual_seed(0)
model, critic = nn.Linear(4, 8), nn.Linear(8, 1)
first = {n: t.clone() for n, t in model.state_dict().items()}
makes, judges = (torch.optim.SGD(m.parameters(), 0.05) for m in (model, critic))
for x in torch.utils.data.DataLoader(torch.randn(16 * 40, 8), 16):
    fake = model(torch.randn(16, 4))
    judges.zero_grad()
    ((critic(x) - 1).square().mean() + critic(fake.detach()).square().mean()).backward()
    judges.step()
    makes.zero_grad()
    loss = (critic(fake) - 1).square().mean()
    loss.backward()
    makes.step()
torch.save({"first": first, "last": model.state_dict()}, f"{sys.argv[2]}.pt")
"""


def test_a_generator_learns_through_a_call_that_precedes_the_critics_step(run):  # noqa: F811
    Path("train.py").write_text(GAN)
    _, logs = run.together("--machines 2 --speed 3 --min-bits 16", "--speed 1 --min-bits 16")
    assert re.search(AT_MODEL, " ".join(logs[0].split())), logs
    assert run.distance(0, 1) < 0.002


def test_one_machine_trains_if_the_loss_is_weighted_by_a_gradient(run):  # noqa: F811
    weighted = (
        "fake = model(torch.randn(16, 4)); loss = fake.square().mean(); "
        "grad, _ = torch.autograd.grad(loss, model.parameters(), retain_graph=True); "
        "makes.zero_grad(); (loss / grad.norm()).backward(); makes.step(); continue"
    )
    Path("train.py").write_text(GAN.replace("fake = model(torch.randn(16, 4))", weighted))
    _, logs = run.together("--machines 2 --speed 1", "--speed 1")
    assert "gradient of its weights from torch.autograd.grad" in " ".join(logs[0].split()), logs
    assert run.distance(0, 1) == 0, logs
