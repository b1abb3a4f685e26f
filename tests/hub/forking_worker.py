"""A worker whose process forks in every way; prints what the hub still hears of it after each.

python forking_worker.py HOST:PORT
"""

from __future__ import annotations

import atexit
import gc
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Callable

import torch
from torch.utils.data import DataLoader, TensorDataset

import thinwire as tw
from tests.hub.live_hub import join, net, train
from thinwire.errors import ThinwireError

address = sys.argv[1]
fork = multiprocessing.get_context("fork")
held: list[tw.LocalSGD] = []
"""The one reference to the optimizer."""


def forked(act: Callable[[], object]) -> None:
    """Has a child do it and end at once; prints what it is told."""
    if (child := os.fork()) == 0:
        told(act)
        sys.stdout.flush()
        os._exit(0)
    os.waitpid(child, 0)


def told(act: Callable[[], object]) -> None:
    try:
        act()
    except ThinwireError as error:
        print(f"{type(error).__name__}: {error}")


def drops(*_: object) -> None:
    held.clear()
    gc.collect()


def a_program_ends() -> None:
    """Forks a child that does what is registered for its end, and takes its interpreter down."""
    if (child := os.fork()) == 0:
        atexit.register(held[0].leave)
        sys.exit(0)
    assert os.waitpid(child, 0)[1] == 0


def a_process_is_given_it() -> None:
    process = fork.Process(target=drops, args=(held[0],))
    process.start()
    process.join()


def a_process_is_killed() -> None:
    process = fork.Process(target=time.sleep, args=(60,))
    process.start()
    os.kill(process.pid or 0, signal.SIGKILL)
    process.join()


def loads(**more: bool) -> None:
    loader = DataLoader(TensorDataset(torch.ones(8, 6)), batch_size=2, num_workers=2, **more)
    for _ in range(3):
        assert len(list(loader)) == 4
        train(held[0], model, 1)


def goes_on(what: str) -> None:
    train(held[0], model, 1)
    transport = held[0].worker.members.transport
    print(f"{what}: {transport.acknowledged - transport.reconnected}", flush=True)


optimizer, model = join(address, worker="parent")
held.append(optimizer)
del optimizer
train(held[0], model, 1)
forked(drops)
goes_on("dropped")
a_program_ends()
goes_on("ended")
a_process_is_given_it()
goes_on("process")
a_process_is_killed()
goes_on("killed")
loads()
loads(persistent_workers=True)
goes_on("loaded")
forked(lambda: train(held[0], model, 1))
forked(lambda: join(address, model=net()))
goes_on("told")
held[0].leave()
