"""Writes ordinary training scripts from a seed, and says what may keep each from being split."""

from __future__ import annotations

import random
from textwrap import dedent, indent
from typing import NamedTuple

LOSSES = {
    "mean": "F.cross_entropy(out, y)",
    "ignored labels": "F.cross_entropy(out, y.masked_fill(~mask, -100), label_smoothing=0.1)",
    "mask": "(F.cross_entropy(out, y, reduction='none') * mask).sum() / mask.sum()",
    "class weights": "F.cross_entropy(out, y, weight=torch.tensor([0.1, 1, 3, 0.5]))",
    "selected": "F.cross_entropy(out, y, reduction='none')[mask].mean()",
    "sum": "0.1 * F.cross_entropy(out, y, reduction='sum')",
    "over a constant": "F.cross_entropy(out, y, reduction='sum') / BATCH",
    "over the length": "F.cross_entropy(out, y, reduction='sum') / len(y)",
    "times the length": "0.1 * len(y) * F.cross_entropy(out, y)",
    "a sum and a mean": "F.cross_entropy(out, y) + 0.01 * out.square().sum()",
    "a penalty": "F.cross_entropy(out, y) + 0.01 * model[0].weight.square().sum()",
    "two divisors": "F.cross_entropy(out, y.masked_fill(~mask, -100)) + out.square().mean()",
    "an optional term": "F.cross_entropy(out, y) + "
    "(F.cross_entropy(out[y == 1, 2:], mask[y == 1].long()) if (y == 1).any() else 0)",
    "squeezed": "F.binary_cross_entropy_with_logits(out[:, :1].squeeze(), (y > 1).float())",
    "cosine": "F.cross_entropy(F.cosine_similarity(out[:, None], model(-x), dim=-1), rows(y))",
    "einsum": "F.cross_entropy(torch.einsum('id,jd->ij', out, model(-x)), rows(y))",
    "detached keys": "F.cross_entropy(out @ model(-x).detach().T, rows(y))",
    "ranking": "(1 - (out[:, :1] - out[:, 0]) * (y[:, None] - y).sign()).relu().mean()",
    "centered": "F.cross_entropy(out - out.mean(0), y)",
}
"""Of the model's output `out` for `x`, with the labels `y`, some of which are in `mask`."""
COUPLED = ("cosine", "einsum", "detached keys", "ranking", "centered")
LOADERS = {
    "in order": "DataLoader(data, BATCH)",
    "shuffled": "DataLoader(data, BATCH, shuffle=True, generator=order)",
    "global seed": "DataLoader(data, BATCH, shuffle=True)",
    "workers": "DataLoader(data, BATCH, shuffle=True, generator=order, num_workers=1, "
    "multiprocessing_context='fork')",
    "batch sampler": "DataLoader(data, batch_sampler=Groups())",
    "stream": "DataLoader(Stream(), BATCH)",
}
LOOPS = ("plain", "Accelerate", "accumulating", "Trainer", "plain", "Lightning", "Accelerate")
SCHEDULES = ("steps", "plateau", "batches", "samples", "none")
EXTRAS = ("average", "early stop", "none", "cache", "clip")
SKIPS = {
    "none": "",
    "NaN": "if torch.isnan(loss): continue",
    "out of memory": "if has_rare(batch['x']).any(): continue",
}
"""How a loop leaves out the batches with one rare sample."""
FIGURES = {
    "mean": ("", "mean"),
    "by its count": ("summed += losses[-1] * len(batch['y']); n += len(batch['y'])", "summed / n"),
    "by the dataset": ("summed += losses[-1] * batch['y'].size(0)", "summed / SIZE"),
    "hits": ("summed += (model(batch['x']).argmax(1) == batch['y']).sum().item()", "summed / SIZE"),
}
"""What a loop adds up after each batch, and prints after each epoch."""
GRADIENTS = {
    "backward": [],
    "autograd.grad": [
        "loss = loss_of(**batch)",
        "add_gradients(torch.autograd.grad(loss / WINDOW, weights))",
    ],
    "torch.func": [
        "found, loss = torch.func.grad_and_value(loss_with)(detached(), batch)",
        "add_gradients(each / WINDOW for each in found.values())",
    ],
    "an attack": [
        "x = batch['x'].clone().requires_grad_()",
        "loss_of(**dict(batch, x=x)).backward()",
        "optimizer.zero_grad()",
        "loss = loss_of(**dict(batch, x=batch['x'] + 0.1 * x.grad.sign()))",
        "loss.backward()",
    ],
    "surgery": [
        "loss = loss_of(**batch)",
        "loss.backward()",
        "kept = [p.grad for p in weights]",
        "optimizer.zero_grad()",
        "forward(batch['x']).square().mean().backward()",
        "for p, g in zip(weights, kept): p.grad = g + g.norm() * p.grad / p.grad.norm()",
    ],
    "surgery by autograd.grad": [
        "loss = loss_of(**batch)",
        "kept = torch.autograd.grad(loss, weights)",
        "more = torch.autograd.grad(forward(batch['x']).square().mean(), weights)",
        "add_gradients(g + h * ((g * h).sum() > 0) for g, h in zip(kept, more))",
    ],
    "SAM": [
        "loss_of(**batch).backward()",
        "moves = [0.1 * p.grad / p.grad.norm() for p in weights]",
        "for p, move in zip(weights, moves): p.data += move",
        "optimizer.zero_grad()",
        "loss = loss_of(**batch)",
        "loss.backward()",
        "for p, move in zip(weights, moves): p.data -= move",
    ],
    "normalized": [
        "loss = loss_of(**batch)",
        "add_gradients(0.1 * g / g.norm() for g in torch.autograd.grad(loss, weights))",
    ],
    "per sample": [
        "each = {key: value[:, None] for key, value in batch.items()}",
        "per_sample = torch.func.vmap(torch.func.grad_and_value(loss_with), (None, 0))",
        "found, loss = per_sample(detached(), each)",
        "loss = loss.mean()",
        "add_gradients(g.sum(0) / BATCH for g in found.values())",
    ],
}
"""How a loop computes its loss and its gradients, unless it simply calls `backward()`."""
NOT_ADDITIVE = {
    "surgery": "as in gradient surgery",
    "surgery by autograd.grad": "as in gradient surgery",
    "SAM": "as in SAM",
    "normalized": "changes the results of torch.autograd.grad",
    "per sample": "come from no backward()",
}
"""The ways whose steps one machine must take alone, and what the log then says."""
CHANGES = {
    "none": "",
    "a comment": "",
    "a module": "prepare.py has other content",
    "a setting": "settings.yaml has other content",
    "a variable": "with the same weights, batch and random numbers",
}
"""What differs in the second machine's folder or environment, and why it is refused."""
MODULE = "import os\ndef prepared(x):\n    return x.roll(int(os.environ.get('SHIFT', 0)), -1)\n"
SETTINGS = "scale: 1\ndevice: cpu\n"
CHECKPOINTS = ("with the optimizer", "between phases", "weights only", "none")
"""What a script with two phases saves after each epoch, and resumes from."""
DIFFERENCES = ("rounding", "precision", "link", "memory", "none")
"""How the second machine differs. The test gives it the link."""
HEAD = """
import os, sys, time
from pathlib import Path
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, IterableDataset, default_collate

BATCH, SIZE, EPOCHS = 8, 96, 5
name = sys.argv[1]
differs = "DIFFERENCE" if name.startswith("machine-1") else "none"
os.environ["SHIFT"] = str(int("CHANGE" == "a variable" and name == "machine-1"))
sys.path.insert(0, "second" if name == "machine-1" else "first")
from prepare import prepared
SCALE = float(Path(sys.path[0], "settings.yaml").read_text().split()[1])
torch.manual_seed(0)
inputs = torch.randn(SIZE, 16)
labels = (inputs @ torch.randn(16, 4) + 2 * torch.randn(SIZE, 4)).argmax(1)
data = [dict(x=inputs[n], y=labels[n], mask=torch.tensor(n % 16 in (0, 1, 2, 5, 8, 11, 12, 14, 15)))
        for n in range(SIZE)]
order = torch.Generator().manual_seed(1)

class Counting(nn.Tanh):
    def forward(self, x):
        sizes.append(len(x))
        return super().forward(x)

model = nn.Sequential(nn.Linear(16, 24), Counting(), nn.Linear(24, 4))
first = nn.utils.parameters_to_vector(model.parameters()).detach()
average = first.clone()
optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.8)
weights = list(model.parameters())
sizes = []
decided_by = []
calls = []
labels_seen = torch.zeros(4)

class WithLoss(nn.ModuleList):
    def forward(self, batch):
        return loss_of(**batch)

def detached():
    return {key: p.detach() for key, p in WithLoss([model]).named_parameters()}

def loss_with(values, batch):
    return torch.func.functional_call(WithLoss([model]), values, (batch,))

def add_gradients(gradients):
    for p, gradient in zip(weights, gradients):
        p.grad = gradient if p.grad is None else p.grad + gradient

def round_otherwise(*_):
    for p in model.parameters():
        p.data.mul_(1 + 2**-23)

if differs == "rounding":
    optimizer.register_step_post_hook(round_otherwise)

def forward(x):
    x = SCALE * prepared(x)
    if differs == "memory":
        return checkpoint(model, x, use_reentrant=False)
    with torch.autocast("cpu", torch.float16, enabled=differs == "precision"):
        return model(x).float()

class Groups:
    def __len__(self):
        return SIZE // BATCH
    def __iter__(self):
        return iter(torch.randperm(SIZE, generator=order).view(-1, BATCH).tolist())

class Stream(IterableDataset):
    def __len__(self):
        return SIZE
    def __iter__(self):
        return iter(data)

def rows(y):
    return torch.arange(len(y))

def has_rare(x):
    return x[:, :1] == inputs[41, 0]

def wait_for(file):
    for _ in range(1200):
        time.sleep(0 if name == "alone" or Path(file).exists() else 0.1)

def loss_of(x, y, mask):
    calls.append(name)
    Path(name + ".computes").touch()
    if len(calls) == WAITS_AT and name == "machine-0":
        Path("is-due").touch()
        wait_for("machine-1.computes")
        time.sleep(0 if name == "alone" else SECONDS_TO_JOIN)
    out = forward(x.masked_fill(has_rare(x), torch.nan) if HAS_NAN else x)
    return LOSS

Path(name + ".ready").touch()
if name == "machine-1" and WAITS_AT:
    wait_for("is-due")
elif not WAITS_AT:
    wait_for("machine-0.ready"), wait_for("machine-1.ready")
loader = LOADER
"""
TAIL = """
last = nn.utils.parameters_to_vector(model.state_dict().values())
rate = optimizer.param_groups[0]["lr"]
found = dict(first=first, last=last, average=average, rate=rate, sizes=sizes, loss=decided_by[-1:])
torch.save(found, name + ".pt")
print(*(f"figure {count}" for count in labels_seen.tolist()))
"""
TRAINER = """
import transformers as hf

class Own(hf.Trainer):
    def compute_loss(self, model, inputs, **_):
        COUNTS_IN_TRAINER
        return loss_of(**inputs)
    def get_train_dataloader(self):
        return self.accelerator.prepare(loader)

given = hf.TrainingArguments(
    name, num_train_epochs=EPOCHS, gradient_accumulation_steps=WINDOW, save_strategy="no",
    use_cpu=True, disable_tqdm=True, report_to=[],
)
Own(model, given, train_dataset=data, optimizers=(optimizer, None)).train()
"""
PHASES = """
import signal

saved = torch.load(name + ".state") if Path(name + ".state").exists() else dict(epoch=0)
if "weights" in saved:
    model.load_state_dict(saved["weights"])
for phase, epochs in enumerate([range(0, 2), range(2, EPOCHS)]):
    if saved["epoch"] >= epochs.stop:
        continue
    model[0].requires_grad_(phase > 0)
    optimizer = torch.optim.SGD([p for p in weights if p.requires_grad], 0.05, momentum=0.8)
    if saved["epoch"] > epochs.start and "optimizer" in saved:
        optimizer.load_state_dict(saved["optimizer"])
    for epoch in epochs[max(0, saved["epoch"] - epochs.start) :]:
        for index, batch in enumerate(loader):
            if (epoch, index) == (3, 6) and not Path(name + ".stopped").exists():
                Path(name + ".stopped").touch()
                signal.raise_signal(signal.SIGINT)
            loss_of(**batch).backward()
            optimizer.step()
            optimizer.zero_grad()
        state = dict(epoch=epoch + 1, weights=model.state_dict())
        if "CHECKPOINT" == "with the optimizer":
            state["optimizer"] = optimizer.state_dict()
        if "CHECKPOINT" != "none" and ("CHECKPOINT" != "between phases" or epoch == 1):
            torch.save(state, name + ".state")
"""
LIGHTNING = """
import lightning as L

class Module(L.LightningModule):
    def training_step(self, batch):
        inputs = batch
        COUNTS_IN_TRAINER
        loss = loss_of(**batch)
        self.log("loss", loss, on_step=False, on_epoch=True, batch_size=len(batch["y"]))
        return loss
    def on_train_epoch_end(self):
        decided_by.append(self.trainer.callback_metrics["loss"].item())
    def configure_optimizers(self):
        schedules = torch.optim.lr_scheduler
        if HAS_PLATEAU:
            plateau = schedules.ReduceLROnPlateau(optimizer, "min", 0.5, 0, 0.1)
            return dict(optimizer=optimizer, lr_scheduler=plateau, monitor="loss")
        return [optimizer], [schedules.ExponentialLR(optimizer, 0.8)]

module = Module()
module.model = model
quiet = dict(logger=False, enable_checkpointing=False, enable_progress_bar=False)
L.Trainer(max_epochs=EPOCHS, accumulate_grad_batches=WINDOW, **quiet).fit(module, loader)
"""


class Script(NamedTuple):
    """One choice of each kind. A trainer has its own schedule, and no extra."""

    loop: str = "plain"
    loader: str = "shuffled"
    loss: str = "mean"
    schedule: str = "none"
    extra: str = "none"
    window: int = 1
    is_late: bool = False
    reads_early: bool = False
    difference: str = "none"
    skip: str = "none"
    figure: str = "mean"
    gradients: str = "backward"
    change: str = "none"
    checkpoint: str = "none"

    @property
    def files(self) -> dict[str, str]:
        """The script, and each machine's folder with a module and a configuration file."""
        module, settings = {
            "a comment": (f'"""Shifts."""\n{MODULE}# Done.\n', "scale: 1  # !\ndevice: cuda:1\n"),
            "a module": (MODULE.replace("return x", "return (1.01 * x)"), SETTINGS),
            "a setting": (MODULE, SETTINGS.replace("1", "1.01")),
        }.get(self.change, (MODULE, SETTINGS))
        return {
            "train.py": self.source,
            "first/prepare.py": MODULE,
            "first/settings.yaml": SETTINGS,
            "second/prepare.py": module,
            "second/settings.yaml": settings,
        }

    @property
    def source(self) -> str:
        bodies = {"Trainer": TRAINER, "Lightning": LIGHTNING, "phases": PHASES}
        body = bodies.get(self.loop) or self._own_loop()
        text = HEAD + body + TAIL
        values = {"LOSS": LOSSES[self.loss], "LOADER": LOADERS[self.loader]}
        values |= {"WINDOW": str(self.window), "WAITS_AT": str(16 * self.is_late)}
        values["DIFFERENCE"] = self.difference
        values |= {"CHANGE": self.change, "CHECKPOINT": self.checkpoint}
        # A probe of the link has to pass several bad spells.
        values["SECONDS_TO_JOIN"] = "10" if self.difference == "link" else "3"
        counts = "labels_seen.add_(inputs['y'].bincount(minlength=4))"
        values["COUNTS_IN_TRAINER"] = counts if self.figure == "hits" else "pass"
        values["HAS_NAN"] = str(self.skip == "NaN")
        values["HAS_PLATEAU"] = str(self.schedule == "plateau")
        for name, value in values.items():
            text = text.replace(name, value)
        return text

    def _own_loop(self) -> str:
        schedules = "torch.optim.lr_scheduler"
        before = ["seen, best = 0, 1e9"]
        fetch = ["loss = loss_of(**batch)"]
        step = ["optimizer.step()", "optimizer.zero_grad()"]
        each_batch = ["losses.append(loss.item())"]
        after_step = []
        after_epoch = ["mean = sum(losses) / len(losses)", "decided_by.append(mean)"]
        if self.schedule in ("steps", "batches"):
            before.append(f"schedule = {schedules}.CosineAnnealingLR(optimizer, 70)")
            (after_step if self.schedule == "steps" else each_batch).append("schedule.step()")
        if self.schedule == "plateau":
            before.append(f"schedule = {schedules}.ReduceLROnPlateau(optimizer, 'min', .5, 0, .1)")
            after_epoch.append("schedule.step(mean)")
        if self.schedule == "samples":
            each_batch += [
                "seen += len(batch['y'])",
                "optimizer.param_groups[0]['lr'] = 9 / (180 + seen)",
            ]
        if self.extra == "average":
            after_step.append(
                "average.lerp_(nn.utils.parameters_to_vector(model.parameters()).detach(), 0.5)"
            )
        if self.extra == "early stop":
            after_epoch += ["if epoch > 2 and mean > 0.9 * best: break", "best = mean"]
        if self.extra == "cache":
            before.append(
                "cache = [default_collate(data[n : n + BATCH]) for n in range(0, SIZE, BATCH)]"
            )
            fetch = ["loss = loss_of(**cache[index])"]
        fetch.append(SKIPS[self.skip])
        adds, figure = FIGURES[self.figure]
        each_batch.append(adds)
        after_epoch.insert(2, f"print('figure', float({figure}))")
        if self.reads_early:
            fetch.append(each_batch.pop(0))
        if self.extra == "clip" and self.window == 1:
            step.insert(0, "nn.utils.clip_grad_norm_(model.parameters(), 0.5)")
        if self.loop == "ranks":
            before += [
                "import torch.distributed as dist",
                "dist.init_process_group('gloo')",
                "model = nn.parallel.DistributedDataParallel(model)",
                "own = torch.utils.data.DistributedSampler(data, shuffle=False)",
                "loader = DataLoader(data, BATCH, sampler=own)",
                "name += '-' * dist.get_rank()",
            ]
            if self.schedule == "plateau":
                after_epoch[:1] = ["mean = torch.tensor(losses).mean()", "dist.all_reduce(mean)"]
                after_epoch[2] = "decided_by.append(mean.item())"
        if self.loop == "Accelerate":
            before += [
                "from accelerate import Accelerator",
                "accelerator = Accelerator(cpu=True, gradient_accumulation_steps=WINDOW)",
                "model, optimizer, loader = accelerator.prepare(model, optimizer, loader)",
            ]
            inside = [*fetch, "accelerator.backward(loss)", *step]
            body = [_block("with accelerator.accumulate(model):", inside)]
            body.append(_block("if accelerator.sync_gradients:", after_step))
        else:
            body = [*fetch, "(loss / WINDOW).backward()"]
            if self.gradients != "backward":
                body = [*GRADIENTS[self.gradients], *fetch[2:]]
            elif self.difference == "precision":
                before.append(
                    "scaler = torch.amp.GradScaler('cpu', 256, enabled=differs != 'none')"
                )
                body[-1] = "scaler.scale(loss / WINDOW).backward()"
                step[-2:-1] = ["scaler.step(optimizer)", "scaler.update()"]
                step.insert(0, "scaler.unscale_(optimizer)")
            body.append(_block("if (index + 1) % WINDOW == 0:", step + after_step))
        batches = _block("for index, batch in enumerate(loader):", body + each_batch)
        epochs = _block(
            "for epoch in range(EPOCHS):", ["losses, summed, n = [], 0, 0", batches, *after_epoch]
        )
        return dedent("\n".join([*before, epochs]))


def _block(head: str, lines: list[str]) -> str:
    return head + "\n" + indent("\n".join(lines or ["pass"]), "    ")


def script_of(seed: int) -> Script:
    """Returns a script. Seeds in a row go through all choices of each kind."""

    def choice(kind: str, among) -> str:
        turn, place = divmod(seed, len(among))
        return random.Random(f"{kind} {turn}").sample(list(among), len(among))[place]

    loop = choice("loop", LOOPS)
    window = {"plain": 1, "accumulating": 2}.get(loop) or int(choice("window", "1223"))
    script = Script(loop, choice("loader", LOADERS), choice("loss", LOSSES), window=window)
    if loop not in ("Trainer", "Lightning"):
        script = script._replace(
            schedule=choice("schedule", SCHEDULES),
            extra=choice("extra", EXTRAS),
            reads_early=choice("read", "ny") == "y",
            figure=choice("figure", FIGURES),
        )
    # A machine that drops a batch still runs the rest of the loop's body.
    if loop == "plain" and script.extra in ("none", "clip") and script.schedule != "plateau":
        script = script._replace(skip=choice("skip", SKIPS))
    script = script._replace(
        is_late=choice("late", "nny") == "y",
        difference=choice("difference", DIFFERENCES),
        change=choice("change", ("none", "a comment")),
    )
    is_simple = script.skip == "none" and script.extra != "cache" and not script.reads_early
    if loop in ("plain", "accumulating") and is_simple and script.difference != "precision":
        script = script._replace(gradients=choice("gradients", ("backward", "autograd.grad")))
    return script
