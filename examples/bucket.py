"""Two workers that share nothing but a folder: `python examples/bucket.py`."""

import tempfile

import torch
from torch import nn

import thinwire as tw


def worker(rank: int, folder: str) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 4))
    inner = torch.optim.AdamW(model.parameters(), lr=0.005)

    # On several machines each starts its own rank, with "s3://bucket/run" or a folder that all see.
    group = tw.Bucket(folder, rank=rank, N=2)
    method = tw.isoloco(H=tw.Timed(seconds=0.5))
    optimizer = tw.LocalSGD(model, inner, group=group, **method)

    task = torch.randn(32, 4, generator=torch.Generator().manual_seed(1))
    draws, steps = torch.Generator().manual_seed(100 + rank), 0
    while optimizer.round < 10:  # With Timed, workers take different numbers of steps.
        x = torch.randn(32, 32, generator=draws)
        loss = nn.functional.cross_entropy(model(x), (x @ task).argmax(1))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        steps += 1
    optimizer.finish()
    optimizer.leave()  # The others need not wait for this worker any more.
    print(f"rank {rank}: loss {loss.item():.3f} after {steps} steps; {optimizer.stats}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.spawn(worker, (folder,), nprocs=2)
