"""A DDP script with the gradient hook. It counts what its last backward pass asks of the host."""

from __future__ import annotations

import torch
import torch.distributed as dist
from common import BATCH, LOCAL_RANK, RANK, STEPS, Net, digest, parser, report, texts

import thinwire as tw
from tests.integration.cuda import mock

arguments = parser()
arguments.add_argument("--bits", type=float, default=4)
asked = arguments.parse_args()
torch.cuda.set_device(LOCAL_RANK)
dist.init_process_group("nccl")
model = Net().cuda()
ddp = torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.01)
ddp.register_comm_hook(tw.GradientHookState(ddp, bits=asked.bits), tw.gradient_hook)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
losses = []
for batch in texts(STEPS * BATCH, RANK).cuda().split(BATCH):
    optimizer.zero_grad()
    loss = ddp(batch)
    copied, synchronizations = mock.copied(), mock.synchronizations()
    loss.backward()
    copied, synchronizations = mock.copied() - copied, mock.synchronizations() - synchronizations
    optimizer.step()
    losses.append(loss.item())
report(
    asked.out, RANK, weights=digest(model.state_dict()), losses=losses, copied=copied,
    synchronizations=synchronizations, encodings=mock.launches["_encode_gradient"],
)  # fmt: skip
dist.destroy_process_group()
