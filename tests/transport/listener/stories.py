"""The processes of a story: a listener, and workers that train through its port."""

from __future__ import annotations

import os
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import thinwire as tw
from thinwire.base.encryption import read_key_file
from thinwire.coordination.store import driver
from thinwire.local_steps.store_rounds import manifests
from thinwire.transport.listener import loading_grpc
from thinwire.transport.listener.address import Address

N = 3


def listen(root: Path, url: str) -> None:
    with loading_grpc():
        from thinwire.transport.listener.listener import Listener
    listener = Listener(root / "run", Address.of(url), read_key_file(root / "key"))
    time.sleep(300)
    listener.close()


def work(root: Path, url: str, rank: int, wait: float | None) -> None:
    """Trains up to the first round that counts all workers, from the one in the file `end` on."""
    driver.MIN_BACKOFF = driver.MAX_BACKOFF_OF_PORT = 0.1
    manifests.TURN_DELAY = 0.2
    if rank == 2:
        with loading_grpc():
            from thinwire.transport.listener import store
        store.LANES_MIN_RTT = store.LANES_MIN_BYTES = 0  # It uses lanes.
    torch.manual_seed(os.getpid())
    model, end = torch.nn.Linear(16, 4), root / "end"
    group = tw.Bucket(url, rank, N, wait, every=3, key=root / "key", patience=120)
    inner = torch.optim.SGD(model.parameters(), 0.01)
    optimizer = tw.LocalSGD(model, inner, group=group, **tw.qsparse_local_sgd(H=1))
    rows = torch.randn(8, 16)
    while True:
        optimizer.zero_grad()
        (model(rows) - 1).square().mean().backward()
        optimizer.step()
        last = group._manifests.last
        if end.exists() and last.of[1] >= int(end.read_text()) and len(last.ranks) == N:
            break
        if rank == 1 and len(rows) == 8:
            # It forks while its session is open.
            (rows,) = DataLoader(rows[:4], 4, num_workers=1, multiprocessing_context="fork")
        time.sleep(0.05 if len(last.ranks) == N else 0.2)
    torch.save(model.state_dict(), root / f"model-{rank}")
