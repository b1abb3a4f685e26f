"""One of two ranks of unequal speed, by the clock: `timed_program.py RANK FOLDER LATE`."""

from __future__ import annotations

import json
import os
import sys
import time

import torch
import torch.distributed as dist

import thinwire as tw

rank, folder, late = int(sys.argv[1]), sys.argv[2], sys.argv[3]
os.environ["GLOO_SOCKET_IFNAME"] = "lo"
dist.init_process_group(
    "gloo", init_method=f"file://{folder}/store-{late}", rank=rank, world_size=2
)
torch.manual_seed(rank)
model = torch.nn.Linear(8, 4)
inner = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
taken: list[int] = []
optimizer = tw.LocalSGD(
    model, inner, late="auto" if late == "auto" else 0,
    on_round=lambda report: taken.append(report.local_steps),
    **tw.qsparse_local_sgd(H=tw.Timed(seconds=0.4)),
)  # fmt: skip
while optimizer.round < 5:
    optimizer.zero_grad()
    model(torch.randn(16, 8)).square().mean().backward()
    time.sleep(0.01 + 0.05 * rank)
    optimizer.step()
optimizer.sync()
print(json.dumps({"taken": taken, "anchor": optimizer.anchor.tolist()}))
dist.destroy_process_group()
