"""One rank of a job of bench/netlab/peers.py: runs its cells one after another.

A start takes longer than most cells, so one job holds many; each leaves its file when it is done.
"""

from __future__ import annotations

import gc
import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from lab import own_counters, report
from peer_costs import SKIPPED
from peer_methods import KINDS
from tasks import Task, task
from torch import nn
from torch.distributed.tensor import DTensor
from tune import judged_every

import thinwire as tw
from thinwire_cli.output import write_atomically


def run(what: Task, cell: dict[str, Any]) -> dict[str, Any]:
    """Runs one cell on this rank and returns what came of it, on all ranks together.

    Seconds are of zero_grad, forward, backward and step, with all that `step` waits for; drawing
    batches, judging and starting are left out for every peer alike.
    """
    peer, seed = cell["peer"], cell["seed"]
    rank, N = dist.get_rank(), dist.get_world_size()
    model = what.model(seed)
    at_first = at_later = own_counters()
    # No rank sends for this cell before all have read their counters.
    dist.barrier()
    module, optimizer, close = KINDS[peer["kind"]](model, lambda m: what.inner(m, peer), peer)
    batches = what.batches(seed, rank, N)
    every, reached, curve, each, cpu = judged_every(peer), None, [], [], 0.0
    framed, waited = _framed(optimizer), [0.0]
    if isinstance(optimizer, tw.LocalSGD):
        optimizer.on_round = lambda report: waited.append(report.waited)
    dist.barrier()
    before = started = interface()
    inside = interface("lo")
    for step in range(1, cell["steps"] + 1):
        if step == SKIPPED + 1:
            started, at_later = interface(), own_counters()
        x, y = next(batches)
        began, busy = time.perf_counter(), time.process_time()
        optimizer.zero_grad()
        what.loss(module, x, y).backward()
        optimizer.step()
        each.append(time.perf_counter() - began)
        cpu += time.process_time() - busy
        if cell["judge"] and step % every == 0:
            score, judged = torch.zeros(1, dtype=torch.float64), whole(what, model, optimizer)
            if rank == 0:
                score[0] = what.score(judged)
            dist.broadcast(score, 0)
            curve.append((step, round(sum(each), 4), float(score)))
            if reached is None and what.reached(float(score)):
                reached = step
                if cell["stop"]:
                    break
    now = interface()
    own = [sum(each), now - before, _framed(optimizer) - framed, now - started]
    own += [interface("lo") - inside, cpu, sum(waited), busier(at_first), busier(at_later)]
    facts = [torch.tensor(own, dtype=torch.float64) for _ in range(N)]
    dist.all_gather(facts, facts[rank].clone())
    sent, said, later, inside = (int(sum(float(f[i]) for f in facts)) for i in range(1, 5))
    close()
    cpu = sum(float(f[5]) for f in facts)
    return {
        **cell, "task": what.name, "workers": N, "done": step, "reached_at": reached,
        "seconds": max(float(f[0]) for f in facts), "sent": sent, "framed": said or None,
        "sent_later": later, "inside": inside, "cpu": cpu,
        "waited": max(float(f[6]) for f in facts),
        "busiest": max(int(f[7]) for f in facts), "busiest_later": max(int(f[8]) for f in facts),
        "each": [round(s, 6) for s in each], "curve": curve,
    }  # fmt: skip


def _framed(optimizer: torch.optim.Optimizer) -> int:
    return sum(optimizer.stats.sent.values()) if isinstance(optimizer, tw.LocalSGD) else 0


def whole(what: Task, model: nn.Module, optimizer: torch.optim.Optimizer) -> nn.Module:
    """Returns the model that all ranks share, or a whole copy of one that a site holds together."""
    # Where rounds are late, or of fragments, each rank's own is never the shared one.
    shared = getattr(optimizer, "shared", None)
    if isinstance(optimizer, tw.LocalSGD):
        settings = optimizer.worker.settings
        shared = (lambda: optimizer.anchor) if settings.late or settings.fragments > 1 else None
    if shared is not None:
        copy = what.model(0)
        nn.utils.vector_to_parameters(shared().clone(), copy.parameters())
        return copy
    if not any(isinstance(p, DTensor) for p in model.parameters()):
        return model
    copy = what.model(0)
    with torch.no_grad():
        for p, held in zip(copy.parameters(), model.parameters(), strict=True):
            p.copy_(held.full_tensor())
    return copy


def interface(name: str = "eth0") -> int:
    """Returns the bytes that this host has sent there, for its first rank; 0 for others."""
    return own_counters(name)[1] if os.environ["LOCAL_RANK"] == "0" else 0


def busier(before: tuple[int, int]) -> int:
    """Returns the bytes of this host's busier direction since its counters were those."""
    return max(now - then for then, now in zip(before, own_counters(), strict=True))


def warm_up(what: Task, cells: list[dict[str, Any]]) -> None:
    """Loads kernels and opens connections: two rounds of each of thinwire's methods, and DDP's."""
    seen = []
    for cell in cells:
        peer = {**cell["peer"], "H": 1, "late": 0, "fragments": 1}
        method = (peer["kind"], peer.get("method"), peer.get("density"))
        if peer["kind"] in ("ddp", "thinwire") and method not in seen:
            seen.append(method)
            run(what, {**cell, "peer": peer, "steps": 2, "judge": False, "stop": False})


def main() -> None:
    said = json.loads(Path(sys.argv[1]).read_text())
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    what = task(said["task"], Path(said["data"]) if said["data"] else None)
    warm_up(what, said["cells"])
    for cell in said["cells"]:
        result = run(what, cell)
        gc.collect()
        if dist.get_rank() == 0:
            write_atomically(Path(cell["file"]), json.dumps(result).encode())
        dist.barrier()
    report(framed=0)
    dist.barrier()
    # Peers leave threads behind that hold the interpreter.
    os._exit(0)


if __name__ == "__main__":
    main()
