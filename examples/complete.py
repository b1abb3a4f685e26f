"""A whole program to copy: data, evaluation, log, snapshots. Stop it with Ctrl-C, and start again.

torchrun --nproc-per-node 2 examples/complete.py    # then: thinwire report runs/complete/log.jsonl
"""

import logging
import signal
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import thinwire as tw

FOLDER, EPOCHS, H = "runs/complete", 20, 8
logging.basicConfig(level="INFO", format="%(message)s")
tw.init_process_group("gloo")  # Like torch's, but it also works after `torchrun --max-restarts`.
rank, N = dist.get_rank(), dist.get_world_size()

# Your data here. In this example a linear map of the inputs decides among four classes.
draws = torch.Generator().manual_seed(0)
x = torch.randn(6000, 32, generator=draws)
y = (x @ torch.randn(32, 4, generator=draws)).argmax(1)
train = TensorDataset(x[:5000], y[:5000])
sampler = DistributedSampler(train, N, rank)  # Each rank gets its own part.
loader = tw.ResumableLoader(DataLoader(train, batch_size=64, sampler=sampler))

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 4))
inner = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
optimizer = tw.LocalSGD(model, inner, **tw.isoloco(H=H))

stop_on = (signal.SIGTERM, signal.SIGINT)  # A snapshot first; torchrun's traceback is harmless.
with tw.Snapshots(FOLDER, every_steps=200, signals=stop_on) as snapshots:
    snapshots.resume(model, optimizer, data=loader, draws=tw.Draws())
    if rank == 0:
        file, settings, began = f"{FOLDER}/log.jsonl", {"workers": N, "H": H}, time.monotonic()
        log = tw.RunLog("complete", 0, settings, file, from_step=snapshots.step)
        tw.Measured(optimizer, log)  # Writes a line for each round.
    while loader.epoch < EPOCHS and not snapshots.stopped:
        for inputs, labels in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs), labels).backward()
            optimizer.step()  # Every 8th step is also a round.
            if snapshots.after_step():
                break
        if rank == 0 and not snapshots.stopped:
            with optimizer.agreed_model():  # The model that all ranks hold after the last round.
                accuracy = (model(x[5000:]).argmax(1) == y[5000:]).float().mean().item()
            cost = {"busiest_link": optimizer.stats.link, "seconds": time.monotonic() - began}
            at = {"step": snapshots.step, "epoch": loader.epoch}
            log.write("evaluation", accuracy=accuracy, **at, **cost)
            print(f"epoch {loader.epoch}: {accuracy:.1%}")
    if not snapshots.stopped:
        optimizer.finish()  # A last round: now all ranks hold the same model.
if rank == 0:
    log.close()
dist.destroy_process_group()
