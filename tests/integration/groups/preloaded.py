"""What the workers of `ways.py` have before they are forked: imports, and loaded kernels."""

import gc
from contextlib import suppress

import torch
import torch._dynamo  # DDP's constructor needs it, and would take seconds in each worker.

import thinwire as tw
from thinwire.kernels import cpu

with suppress(ImportError):
    import torchft  # noqa: F401

    import thinwire.elastic
with suppress(ImportError):
    import thinwire.hub.client
import thinwire.local_steps.store_rounds
import thinwire.script.join_mode.data.sweeps
import thinwire.script.join_mode.world
import thinwire.snapshots.keeper
from tests.integration.groups import (
    loop_jobs,  # noqa: F401
    machine_jobs,  # noqa: F401
)

torch.set_num_threads(1)
cpu.warm()
model = torch.nn.Linear(16, 32)
optimizer = tw.LocalSGD(model, torch.optim.SGD(model.parameters(), 0.1), **tw.isoloco(1))
for _ in range(2):
    model(torch.ones(1, 16)).sum().backward()
    optimizer.step()

# Else each worker's first search or collection of objects would copy all pages of this process.
gc.freeze()
