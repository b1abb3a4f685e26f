"""The first paper's method, Qsparse-local-SGD: sparse, quantized updates with error feedback.

Four workers share this process. With torchrun, give the same preset to train_torchrun.py.
"""

import torch
from torch import nn

import thinwire as tw

N = 4
METHODS = {
    "the preset": tw.qsparse_local_sgd(H=4),
    "signs, through a master": tw.qsparse_local_sgd(H=4, density=0.1, exchange=tw.Server()),
}

for name, method in METHODS.items():
    torch.manual_seed(0)
    task = torch.randn(32, 4)
    models = [nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 4)) for _ in range(N)]
    workers = []
    for rank, model in enumerate(models):
        inner = torch.optim.SGD(model.parameters(), lr=0.5)
        workers.append(tw.LocalSGD(model, inner, group=tw.Seat(rank, N), **method))
    cluster = tw.LockStep(workers)
    for _ in range(120):
        for model, worker in zip(models, workers, strict=True):
            x = torch.randn(64, 32)
            loss = nn.functional.cross_entropy(model(x), (x @ task).argmax(1))
            worker.zero_grad()
            loss.backward()
        cluster.step()
    busiest = max(worker.stats.link for worker in workers)
    print(f"{name}: loss {loss.item():.3f}, {busiest:,} bytes on the busiest link")
