"""A script that knows nothing of thinwire, in several styles. It saves its weights in OUT.pt.

    python synchronous_script.py STYLE OUT [STEPS]

It pauses in each step while a file `held` exists, and MEET=2 lets two copies begin together.
If a file `parts_are_slow` exists, a part of a batch takes longer than a whole one, and a run
needs little evidence to drop a machine. If a file `short` exists, it ends after three batches.
If a file `looks` exists, it prints its hits, and moves a weight by the mean of its samples.
"""

import os
import sys
import time
from itertools import islice
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

style, out = sys.argv[1:3]
steps = int(sys.argv[3]) if len(sys.argv) > 3 else 40
rank = int(os.environ.get("RANK", "0"))
torch.manual_seed(0)
x = torch.randn(steps * 24, 16)
data = TensorDataset(x, (x @ torch.randn(16, 4)).argmax(1))
middle = nn.BatchNorm1d(32) if style == "statistics" else nn.Identity()
if style == "wide":  # Its gradient has two buckets.
    middle = nn.Sequential(nn.Linear(32, 8192), nn.Tanh(), nn.Linear(8192, 32))
    from thinwire.base.private_apis.torch import in_backward
    from thinwire.sync.reducer.reduction import Reduction

    send = Reduction.send_bucket
    Reduction.send_bucket = lambda *a, **k: print("early:", in_backward()) or send(*a, **k)


class Counting(nn.Tanh):
    rows = 0

    def forward(self, x):
        Counting.rows = len(x)
        return super().forward(x)


model = nn.Sequential(nn.Linear(16, 32), middle, Counting(), nn.Linear(32, 4))
if "subclass" in style:  # A weight of its own class makes the run choose local steps.
    model[0].bias = type("Bias", (nn.Parameter,), {})(model[0].bias.data)
parts_are_slow = Path("parts_are_slow").exists()
if parts_are_slow:
    from thinwire.coordination.plans import slowdown
    from thinwire.local_steps.join_protocol.rounds import slowdown as slow_rounds

    slowdown.MIN_SECONDS = 2.0
    slowdown.MIN_COMPARISONS = 2
    slow_rounds.MIN_COMPARED_SECONDS = 1.0
looks = Path("looks").exists()
first = {name: each.clone() for name, each in model.state_dict().items()}


def loader(batch=24, **more):
    Path(f"{out}.ready").touch()
    for _ in range(3000):
        if len(list(Path().glob("machine-*.ready"))) >= int(os.environ.get("MEET", "0")):
            break
        time.sleep(0.1)
    batches = DataLoader(data, batch, **more)
    return islice(batches, 3) if Path("short").exists() else batches


def loss_of(module, batch):
    scores = module(batch[0])
    samples = Counting.rows
    print(f"computed {samples}", flush=True)
    if parts_are_slow:
        time.sleep(0.1 if samples == (12 if "ranks" in style else 24) else 0.15)
    time.sleep(0.2 * min(1, samples / 12) if Path("held").exists() else 0.0005 * samples)
    if looks:
        hits = (scores.argmax(1) == batch[1]).sum().item()
        print(f"hits {hits}", flush=True)
    return cross_entropy(scores, batch[1])


def plain():
    kind = torch.optim.SGD if style == "wide" else torch.optim.AdamW
    optimizer = kind(model.parameters(), 0.01)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    for batch in loader():
        optimizer.zero_grad()
        loss_of(model, batch).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.3)
        optimizer.step()
        schedule.step()
        if style == "drifts" and out.endswith("1") and schedule.last_epoch == 2:
            model[0].weight.data += 1e-3
        if style == "keeps_drifting" and out.endswith("1"):
            model[3].bias.data += 0.01
        if looks:
            model[3].bias.data += 0.01 * batch[0][:, :4].mean(0)


def by_hand():
    """Two optimizers, accumulation, a loss scale, and a clip of its own."""
    optimizers = [
        torch.optim.AdamW(model[0].parameters(), 0.01),
        torch.optim.SGD(model[3].parameters(), 0.1, momentum=0.9),
    ]
    scaler = torch.amp.GradScaler("cpu", growth_interval=7)
    for number, batch in enumerate(loader(12), 1):
        scaler.scale(loss_of(model, batch) / 2).backward()
        if number % 2:
            continue
        if number > 2:
            for p in model.parameters():
                p.grad.clamp_(-0.02 * scaler.get_scale(), 0.02 * scaler.get_scale())
        for optimizer in optimizers:
            scaler.step(optimizer)
            optimizer.zero_grad()
        scaler.update()


def resumes():
    """Begins from the checkpoint OUT.state if there is one, and writes that halfway."""
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    file = Path(f"{out}.state")
    done = steps // 2 if file.exists() else 0
    if done:
        weights, state = torch.load(file, weights_only=False)
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)
    for step, batch in enumerate(loader(), 1):
        if step <= done:
            continue
        optimizer.zero_grad()
        loss_of(model, batch).backward()
        optimizer.step()
        if step == steps // 2:
            torch.save([model.state_dict(), optimizer.state_dict()], file)


def logs_a_norm():
    """Computes a gradient between its epochs, only to look at it."""
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    for _ in range(3):
        for batch in loader():
            optimizer.zero_grad()
            loss_of(model, batch).backward()
            optimizer.step()
        loss = cross_entropy(model(x[:99]), data.tensors[1][:99])
        print(torch.autograd.grad(loss, model.parameters())[0].norm())


def in_turns():
    """Two optimizers take turns on the same weights."""
    optimizers = [torch.optim.SGD(model.parameters(), lr, momentum=0.9) for lr in (0.1, 0.03)]
    for step, batch in enumerate(loader()):
        model.zero_grad()
        loss_of(model, batch).backward()
        optimizers[step % 2].step()


def misses():
    """Each machine leaves out a step after its backward pass, and one runs a further pass."""
    optimizers = [torch.optim.SGD(model[n].parameters(), 0.03, momentum=0.5) for n in (0, 3)]
    for step, batch in enumerate(loader()):
        model.zero_grad()
        loss_of(model, batch).backward()
        if (step, out) == (24, "machine-1"):
            (1e-9 * loss_of(model, batch)).backward()
        for number, optimizer in enumerate(optimizers):
            if (step, number, out) not in ((8, 0, "machine-1"), (16, 1, "machine-0")):
                optimizer.step()


def fails_amid_accumulation():
    """One machine fails at the first batch of a step, and the other at the last of another."""
    optimizer = torch.optim.SGD(model.parameters(), 0.03, momentum=0.5)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    for number, batch in enumerate(loader(12), 1):
        if (number, out) in ((21, "machine-0"), (42, "machine-1")):
            continue
        (loss_of(model, batch) / 2).backward()
        if number % 2 == 0:
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
    print("the last rate is", optimizer.param_groups[0]["lr"])


def own_rounds():
    import thinwire as tw

    store = torch.distributed.HashStore()
    torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
    optimizer = tw.LocalSGD(model, torch.optim.SGD(model.parameters(), 0.1), H=4)
    for batch in loader():
        optimizer.zero_grad()
        loss_of(model, batch).backward()
        optimizer.step()
    optimizer.finish()


def own_bucket():
    import thinwire as tw

    group = tw.Bucket(f"bucket-{out}", rank=0, N=1)
    optimizer = tw.LocalSGD(model, torch.optim.SGD(model.parameters(), 0.1), H=4, group=group)
    for batch in loader():
        optimizer.zero_grad()
        loss_of(model, batch).backward()
        optimizer.step()
    optimizer.finish()


def wrapped_ranks():
    import thinwire as tw

    torch.distributed.init_process_group("gloo")
    wrapped = tw.DistributedDataParallel(model, H=4)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for batch in loader(12, sampler=torch.utils.data.DistributedSampler(data)):
        optimizer.zero_grad()
        loss_of(wrapped, batch).backward()
        optimizer.step()
    assert wrapped.rounds
    wrapped.finish()


def prints():
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for batch in loader():
        optimizer.zero_grad()
        loss = loss_of(model, batch)
        loss.backward()
        if out == "machine-1":
            print("before the step:", loss.item())
        optimizer.step()
        print("loss", loss.item())


def copies():
    """Its optimizer steps copies of the weights."""
    own = [p.detach().clone() for p in model.parameters()]
    optimizer = torch.optim.SGD(own, 0.1)
    for batch in loader():
        model.zero_grad()
        loss_of(model, batch).backward()
        for copy, p in zip(own, model.parameters(), strict=True):
            copy.grad = p.grad
        optimizer.step()
        for copy, p in zip(own, model.parameters(), strict=True):
            p.data.copy_(copy)


def ranks():
    torch.distributed.init_process_group("gloo")
    wrapped = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for batch in loader(12, sampler=torch.utils.data.DistributedSampler(data)):
        optimizer.zero_grad()
        loss_of(wrapped, batch).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.3)
        optimizer.step()


def subclass_ranks():
    """With the suffix `_break`, `_score` or `_fail_to_meet`, it ends before its loop does."""
    torch.distributed.init_process_group("gloo")
    wrapped = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    batches = loader(12, sampler=torch.utils.data.DistributedSampler(data))
    ends_early = [style != "subclass_ranks" and step == steps // 2 for step in range(steps)]
    for step, batch in enumerate(batches):
        optimizer.zero_grad()
        loss_of(wrapped, batch).backward()
        optimizer.step()
        if ends_early[step] and style.endswith("score"):  # No round may follow an evaluation.
            model.eval()
            with torch.no_grad():
                model(x)
        if ends_early[step]:
            break
    if style.endswith("fail_to_meet") and rank:
        os._exit(0)


def fsdp1_ranks():
    from torch.distributed.fsdp import FullyShardedDataParallel

    torch.distributed.init_process_group("gloo")
    wrapped = FullyShardedDataParallel(model, device_id=torch.device("cpu"))
    optimizer = torch.optim.SGD(wrapped.parameters(), 0.01)
    for batch in loader(12, sampler=torch.utils.data.DistributedSampler(data)):
        optimizer.zero_grad()
        loss_of(wrapped, batch).backward()
        optimizer.step()
    sys.exit()


def accelerate():
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    wrapped, optimizer, batches = accelerator.prepare(model, optimizer, loader(12))
    for batch in batches:
        with accelerator.accumulate(wrapped):
            accelerator.backward(loss_of(wrapped, batch))
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(wrapped.parameters(), 0.3)
            optimizer.step()
            optimizer.zero_grad()


def lightning():
    import lightning as L

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return loss_of(self.model, batch)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.01)

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = L.Trainer(max_epochs=1, accumulate_grad_batches=2, gradient_clip_val=0.3, **quiet)
    trainer.fit(Module(), loader(12))


styles = (by_hand, resumes, in_turns, misses, fails_amid_accumulation, own_rounds, copies)
styles += (logs_a_norm,)
styles += (own_bucket, wrapped_ranks, prints, ranks, fsdp1_ranks, accelerate, lightning)
usual = subclass_ranks if style.startswith("subclass_ranks") else plain
{each.__name__: each for each in styles}.get(style, usual)()
if rank == 0:
    torch.save({"first": first, "last": model.state_dict()}, f"{out}.pt")
