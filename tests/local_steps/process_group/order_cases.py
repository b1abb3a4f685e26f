"""Ranks that use several runs in different orders, or talk beside them, for `engines_program`.

Each returns what this rank saw. Here what others wait for is looked at every quarter of a second.
"""

from __future__ import annotations

import gc
import os
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

import thinwire as tw
from tests.local_steps.process_group import engines_program as program
from thinwire.transport.ranks import waits

waits.TICK = 0.25
Result = dict[str, Any]
SUMS = tw.vanilla(delegate=True)
FRAMES = tw.qsparse_local_sgd(H=1)


def two(group: Any, **method: Any) -> tuple[list[Any], list[tw.LocalSGD]]:
    """Two models of one shape and of different content, each with its run."""
    nets = [program.net(seed) for seed in (0, 1)]
    return nets, [program.shell(net, group, **method) for net in nets]


def told(act: Callable[[], Any]) -> Result:
    try:
        act()
    except tw.ThinwireError as error:
        return {"told": f"{type(error).__name__}: {error}"}
    return {"told": None}


def another_order(**method: Any) -> Callable[[Any, int], Result]:
    """Rank 0 steps the second of two runs first; the given group goes on whole."""

    def case(group: Any, rank: int) -> Result:
        nets, runs = two(group, **method)
        # In their first step the ranks compare what they have loaded; this case is about rounds.
        for net, run in zip(nets, runs, strict=True):
            program.train(net, run, rank, 1)
        before = [program.vector(net) for net in nets]

        def step() -> None:
            for i in (1, 0) if rank == 0 else (0, 1):
                program.train(nets[i], runs[i], rank, 1)

        result = told(step)
        anchors = [run.anchor for run in runs]
        kept = all(torch.equal(a, b) for a, b in zip(anchors, before, strict=True))
        dist.barrier(group)
        again = program.run_in_group(group, program.net(), steps=1, **method)
        return {**result, "kept": kept, "again": again["anchor"]}

    return case


def another_order_over_groups(group: Any, rank: int) -> Result:
    """One run over all ranks and one over two of them."""
    pair = dist.new_group([0, 1], timeout=timedelta(seconds=program.PATIENCE))
    nets = [program.net(seed) for seed in (0, 1)]
    runs = [program.shell(nets[0], group, **FRAMES)]
    if rank < 2:
        runs.append(program.shell(nets[1], pair, **FRAMES))

    def step() -> None:
        for i in (1, 0) if rank == 0 else range(len(runs)):
            program.train(nets[i], runs[i], rank, 1)

    return told(step)


def made_on_rank_0_alone(group: Any, rank: int) -> Result:
    """Rank 0 makes a second run while the others are in a round of the first; then all make it."""
    net = program.net()
    run = program.shell(net, group, **FRAMES)

    def go_on() -> None:
        if rank == 0:
            program.shell(program.net(1), group, **FRAMES)
        else:
            program.train(net, run, rank, 1)

    result = told(go_on)
    again = program.run_in_group(group, program.net(), steps=1, **FRAMES)
    return {**result, "again": again["anchor"]}


def made_in_another_order(group: Any, rank: int) -> Result:
    widths = (4, 5) if rank == 0 else (5, 4)
    return told(lambda: [program.shell(program.net(width=w), group, **FRAMES) for w in widths])


def from_two_threads(**method: Any) -> Callable[[Any, int], Result]:
    """Each of two runs has a thread of its own, and they come as they like."""

    def case(group: Any, rank: int) -> Result:
        nets, runs = two(group, **method)

        def go(i: int) -> None:
            for step in range(program.STEPS):
                time.sleep(0.01 * ((rank + i + step) % 3))
                program.train(nets[i], runs[i], rank, 1, first=step)

        threads = [threading.Thread(target=go, args=(i,)) for i in range(2)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        return {"anchors": torch.stack([run.anchor for run in runs])}

    return case


def talks_beside(**method: Any) -> Callable[[Any, int], Result]:
    """The program's own sends, of any tag, and its own sum are on their way during rounds."""

    def case(group: Any, rank: int) -> Result:
        model, own = program.net(), torch.full((7,), float(rank))
        run = program.shell(model, group, **method)
        tags = (0, 1, 1 << 20, (1 << 31) - 1)
        works, came = [], [torch.zeros(5) for _ in tags]
        if rank == 0:
            works = [dist.isend(torch.full((5,), float(t)), 1, group, tag=t) for t in tags]
            works.append(dist.all_reduce(own, group=group, async_op=True))
        program.train(model, run, rank, program.STEPS)
        if rank == 1:
            for tensor, tag in reversed(list(zip(came, tags, strict=True))):
                dist.recv(tensor, 0, group, tag=tag)
        if rank:
            dist.all_reduce(own, group=group)
        for work in works:
            work.wait()
        heard = [float(tensor[0]) for tensor in came]
        return {"anchor": run.anchor, "heard": heard, "sum": own, "tags": [float(t) for t in tags]}

    return case


def open_files() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


def many_runs(group: Any, rank: int) -> Result:
    """Many runs, one after another: each is dropped before the next is made."""
    files, threads = [], []
    gc.disable()
    try:
        for number in range(30):
            run = program.shell(program.net(), group, **(SUMS if number % 2 else FRAMES))
            if number % 10 == 0:
                run.sync()
            files.append(open_files())
            threads.append(len(os.listdir("/proc/self/task")))
            del run
    finally:
        gc.enable()
    return {"files": files, "threads": threads}


CASES: dict[str, Callable[[Any, int], Result]] = {
    "another order, frames": another_order(**FRAMES),
    "another order, sums": another_order(**SUMS),
    "another order, groups": another_order_over_groups,
    "made on rank 0 alone": made_on_rank_0_alone,
    "made in another order": made_in_another_order,
    "two threads, frames": from_two_threads(**FRAMES),
    "two threads, sums": from_two_threads(**SUMS),
    "talks beside frames": talks_beside(**FRAMES),
    "talks beside sums": talks_beside(**SUMS),
    "many runs": many_runs,
}
