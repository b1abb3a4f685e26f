"""One of two workers, written so that every release can run it: WAY RANK FOLDER ADDRESS."""

import hashlib
import sys

import torch
import torch.distributed as dist

import thinwire as tw
from thinwire import kernels

if __name__ == "__main__":
    way, rank, folder, address = sys.argv[1], int(sys.argv[2]), *sys.argv[3:]
    group = None
    if way == "process group":
        dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=2)
    elif way == "elastic":
        group = tw.elastic.Quorum(address, 2, f"w{rank}", host="127.0.0.1")
    elif way == "bucket":
        group = tw.Bucket(f"{folder}/bucket", rank, 2, wait=None)
    else:
        group = tw.HubGroup(address, worker=f"w{rank}")
    torch.manual_seed(rank)
    model = torch.nn.Sequential(torch.nn.Linear(16, 32), torch.nn.Tanh(), torch.nn.Linear(32, 2))
    # Another release has no compiled kernels here.
    with kernels.use("reference"):
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = tw.LocalSGD(model, inner, group=group, **tw.qsparse_local_sgd(H=2))
        for _ in range(9):
            optimizer.zero_grad()
            model(torch.randn(4, 16)).square().mean().backward()
            optimizer.step()
        optimizer.finish()
        optimizer.leave()
    print(tw.__version__, hashlib.sha256(optimizer.anchor.numpy().tobytes()).hexdigest())
