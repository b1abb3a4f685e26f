"""One run: N workers in lock-step, the frames they send, one log; it goes on where it stopped."""

from __future__ import annotations

import copy
import json
import math
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import torch
from gpt_data import Text
from gpt_methods import Method
from gpt_model import GPT, Shape
from gpt_muon import MuonAndAdamW
from torch import nn

import thinwire as tw
from thinwire.base import flat
from thinwire.base.busiest import ddp_link, ring_bytes, times_fewer
from thinwire.cli.research.train.snapshots import LockstepSnapshots

BETA_2, WEIGHT_DECAY, CLIP = 0.95, 0.1, 1.0
RISE, FALL = 0.04, 0.1
"""The step size rises over this share of the run and falls to this share of its peak, a cosine."""
Tell = Callable[[int, int, float, int, int], None]


@dataclass(frozen=True)
class Cell:
    """One run.

    Args:
        method: what is compared.
        seed: of the model, the batches and the operators.
        tokens: bytes of text that all workers see together.
        workers: N.
        batch: b, windows of each worker's mini-batch.
        shape: of the model.
        evaluations: how often it is judged on the way.
        windows: held-out windows that it is judged by.
        shards: ranks that hold a worker's replica together; each selects within its own rows.
        bfloat16: whether matrix products are taken in it, as on most machines that train such
            models; a host without such instructions is faster in float32.
    """

    method: Method
    seed: int = 0
    tokens: int = 10_000_000
    workers: int = 4
    batch: int = 16
    shape: Shape = field(default_factory=Shape)
    evaluations: int = 20
    windows: int = 256
    shards: int = 1
    bfloat16: bool = True

    @property
    def steps(self) -> int:
        """Local steps of each worker; the same tokens for every method."""
        return max(1, self.tokens // (self.workers * self.batch * self.shape.context))

    @property
    def settings(self) -> dict[str, Any]:
        """All of it as plain data."""
        said = {"shards": self.shards != 1, "bfloat16": not self.bfloat16, "seed": False}
        return {k: v for k, v in asdict(self).items() if said.get(k, True)}


class Worker:
    """One worker's model, optimizers and generators."""

    def __init__(self, cell: Cell, text: Text, rank: int, share: tuple[int, int]) -> None:
        self.cell, self.text, self.share, self.rank = cell, text, share, rank
        self.model = GPT(cell.shape, cell.seed)
        self.inner = inner_optimizer(self.model, cell.method)
        self.draws = [torch.Generator().manual_seed(1_000_003 * (cell.seed + 1) + r)
                      for r in range(*share)]  # fmt: skip

    def sit(self, N: int) -> None:
        """Takes its seat among N workers, from where its parameters are now."""
        preset, S = self.cell.method.preset, self.cell.shards
        # Ranks that hold one replica take the same steps: the first one learns, the others copy.
        copies = [copy.deepcopy(self.model) for _ in range(1, S)]
        inner = [self.inner, *(Copies(model, self.model) for model in copies)]
        self.models = [self.model, *copies]
        self.optimizers = [
            tw.LocalSGD(m, i, group=tw.Seat(self.rank, N, s, S), seed=self.cell.seed, **preset)
            for s, (m, i) in enumerate(zip(self.models, inner, strict=True))
        ]
        self.optimizer = self.optimizers[0]
        self.schedule = torch.optim.lr_scheduler.LambdaLR(
            self.optimizer, lambda step: step_size(self.cell, step + self.cell.method.dense)
        )

    def backward(self) -> float:
        """Leaves the mean gradient of its mini-batches in the parameters; returns the loss."""
        c, N = self.cell, self.cell.workers
        self.inner.zero_grad()
        ranks = range(*self.share)
        drawn = [
            self.text.batch(r, N, c.batch, c.shape.context, draws)
            for r, draws in zip(ranks, self.draws, strict=True)
        ]
        x, y = (torch.cat(part) for part in zip(*drawn, strict=True))
        with torch.autocast("cpu", torch.bfloat16, enabled=c.bfloat16):
            loss = self.model.loss(x, y)
        loss.backward()
        return float(loss.detach())

    def clip(self) -> None:
        """Shortens its gradient to norm CLIP where it is longer."""
        nn.utils.clip_grad_norm_(self.model.parameters(), CLIP)


def inner_optimizer(model: GPT, method: Method) -> torch.optim.Optimizer:
    """Returns the optimizer of a worker's local steps; only matrices decay."""
    muon = method.inner == "Muon"
    hidden = [p for p in model.blocks.parameters() if p.dim() == 2]
    groups = [
        {"params": [model.token.weight, model.place.weight], "weight_decay": WEIGHT_DECAY},
        {"params": hidden, "weight_decay": WEIGHT_DECAY, "muon": muon},
        {"params": [p for p in model.parameters() if p.dim() != 2], "weight_decay": 0.0},
    ]
    kind = MuonAndAdamW if muon else torch.optim.AdamW
    return kind(groups, lr=method.lr, betas=(method.beta, BETA_2), fused=True)


class Copies(torch.optim.Optimizer):
    """Steps a model to where another one is.

    Args:
        model: that steps.
        other: of the same shape.
    """

    def __init__(self, model: nn.Module, other: nn.Module) -> None:
        super().__init__(model.parameters(), {})
        self._pairs = list(zip(model.parameters(), other.parameters(), strict=True))

    def step(self, closure: Callable[[], Any] | None = None) -> None:  # type: ignore[override]
        """Copies the other's parameters."""
        with torch.no_grad():
            for p, theirs in self._pairs:
                p.copy_(theirs)


class Seconds:
    """Seconds of training, over all the lives of a run, evaluations left out."""

    def __init__(self) -> None:
        self.total = 0.0

    def state_dict(self) -> dict[str, Any]:
        """Returns them."""
        return {"total": self.total}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Goes on from them."""
        self.total = state["total"]


def step_size(cell: Cell, step: int) -> float:
    """Returns the factor of the peak at a local step."""
    rise = max(1, round(RISE * cell.steps))
    if step < rise:
        return (step + 1) / rise
    done = (step - rise) / max(1, cell.steps - rise)
    return FALL + (1 - FALL) * (1 + math.cos(math.pi * min(1.0, done))) / 2


def finished(log: Path) -> dict[str, Any] | None:
    """Returns a run's result where its log says that it ended, and else None.

    Raises:
        ConfigError: the result lacks the bytes of the busiest link.
    """
    if not log.is_file():
        return None
    lines = log.read_text(encoding="utf-8").splitlines()
    if len(lines) < 2 or json.loads(lines[-1]).get("status") != "done":
        return None
    result = json.loads(lines[-2])
    if result["event"] != "result":
        return None
    if "busiest_link" not in result:
        raise tw.ConfigError(
            f"{log} holds a finished run without the bytes of its busiest link, which the table "
            "needs; remove it to repeat the run, or give another --out"
        )
    return result


def run(
    cell: Cell, text: Text, log: Path, tell: Tell | None = None, norms: bool = False
) -> dict[str, Any]:
    """Trains one cell, or what is left of it, and returns its result; the log is one file.

    Args:
        cell: the run.
        text: what is learned.
        log: its file; snapshots lie beside it until the run is done.
        tell: gets step, round, loss, and the bytes on the first worker's link and on DDP's.
        norms: whether to log norms of residual and pseudo-gradient.
    """
    if (before := finished(log)) is not None:
        return before
    log.parent.mkdir(parents=True, exist_ok=True)
    workers = _workers(cell, text)
    first, N = workers[0], cell.workers
    d, dense = sum(p.numel() for p in first.model.parameters()), cell.method.dense
    # DDP's workers are one model with all mini-batches: the mean gradient, and AdamW on it.
    ddp = cell.method.kind == "ddp"
    cluster = tw.LockStep([optimizer for w in workers for optimizer in w.optimizers])
    seconds, folder = Seconds(), log.with_suffix(".snapshots")
    with ExitStack() as stack:
        each = [
            (model, optimizer, {} if shard else _parts(w, seconds))
            for w in workers
            for shard, (model, optimizer) in enumerate(zip(w.models, w.optimizers, strict=True))
        ]
        kept = stack.enter_context(LockstepSnapshots(folder, _rounds(cell), each, cluster.run))
        lines = stack.enter_context(
            tw.RunLog(
                "gpt", cell.seed, cell.settings, log, task=f"bytes of {text.name}",
                method=cell.method.name, parameters=d, from_step=kept.step or None,
            )
        )  # fmt: skip
        measured = tw.Measured(first.optimizer, lines, norms=norms, step=kept.step)
        judge, stopped, last = GPT(cell.shape, 0), False, cell.steps - dense
        x, y = text.judged(cell.windows, cell.shape.context)
        every = max(1, last // cell.evaluations)

        def link(worker: Worker, step: int) -> int:
            """Returns the bytes on a worker's link. Exact means count as a ring all-reduce."""
            if ddp:
                return ddp_link(d, N, step)
            if cell.method.kind == "diloco":
                return ring_bytes(4 * d * (dense + worker.optimizer.round), N)
            return ring_bytes(4 * d * dense, N) + sum(o.stats.link for o in worker.optimizers)

        def cost(step: int) -> dict[str, Any]:
            """Of all workers together; of DDP what a ring all-reduce of float32 says and sends."""
            said = 4 * d * N * (step if ddp else dense)
            own = [] if ddp else [o.stats.totals() for w in workers for o in w.optimizers]
            return {
                "busiest_link": max(link(w, step) for w in workers),
                "uplink": said + sum(uplink for uplink, _, _ in own),
                "sent": 2 * (N - 1) * said // N + sum(sent for _, sent, _ in own),
                "seconds": round(seconds.total, 2),
            }

        def evaluate(step: int, loss: float) -> dict[str, Any]:
            for optimizer in first.optimizers:
                site = optimizer.worker.site
                flat.write(optimizer.agreed, [site.piece(p) for p in judge.parameters()])
            with torch.no_grad():
                parts = [judge.loss(a, b) for a, b in zip(x.split(64), y.split(64), strict=True)]
            tokens = step * N * cell.batch * cell.shape.context
            found = {
                "step": step,
                "tokens": tokens,
                "epoch": tokens / len(text.train),
                "round": first.optimizer.round,
                **cost(step),
                "bits_per_byte": float(torch.stack(parts).mean()) / math.log(2),
                "train_loss": loss,
            }
            lines.write("evaluation", **found)
            return found

        loss = math.nan
        while kept.step < last and not stopped:
            began = time.perf_counter()
            losses = [w.backward() for w in workers]
            for w in workers:
                w.clip()
            cluster.step()
            for w in workers:
                w.schedule.step()
            step, loss = kept.step + 1, sum(losses) / len(losses)
            if step == last and step % cell.method.H:
                cluster.sync()
            seconds.total += time.perf_counter() - began
            if tell is not None:
                at = step + dense
                tell(at, first.optimizer.round, loss, link(first, at), ddp_link(d, N, at))
            if step % every == 0 and step < last:
                evaluate(step + dense, loss)
            stopped = kept.after_step()
        if stopped:
            raise KeyboardInterrupt
        found = evaluate(last + dense, loss)
        result = {
            **found,
            "classes": dict(measured.classes),
            "fewer_than_ddp": times_fewer(found["busiest_link"], ddp_link(d, N, cell.steps)),
            "ratio": 4 * d * N * cell.steps / found["uplink"],  # The papers' uplink figure.
        }
        lines.write("result", **result)
    _forget(folder)
    return {"event": "result", **result}


def _workers(cell: Cell, text: Text) -> list[Worker]:
    N = cell.workers
    if cell.method.kind == "ddp":
        workers = [Worker(cell, text, 0, (0, N))]
    else:
        workers = [Worker(cell, text, rank, (rank, rank + 1)) for rank in range(N)]
    _dense_steps(cell, workers)
    for worker in workers:
        worker.sit(len(workers))
    return workers


def _dense_steps(cell: Cell, workers: list[Worker]) -> None:
    """The first steps with the exact mean gradient: all workers stay one."""
    for step in range(cell.method.dense):
        for w in workers:
            w.backward()
        for same in zip(*(w.model.parameters() for w in workers), strict=True):
            mean = torch.stack([p.grad for p in same]).mean(0)
            for p in same:
                p.grad = mean.clone()
        for w in workers:
            w.clip()
            for group in w.inner.param_groups:
                group["lr"] = cell.method.lr * step_size(cell, step)
            w.inner.step()
    for w in workers:
        for group in w.inner.param_groups:
            group["lr"] = cell.method.lr


def _parts(worker: Worker, seconds: Seconds) -> dict[str, Any]:
    draws = {f"draws{n}": g for n, g in enumerate(worker.draws)}
    stats = worker.optimizer.stats
    return {"schedule": worker.schedule, "stats": stats, "seconds": seconds, **draws}


def _rounds(cell: Cell) -> int:
    """Rounds from snapshot to snapshot: about a twentieth of the run."""
    return max(1, cell.steps // cell.method.H // 20)


def _forget(folder: Path) -> None:
    for file in sorted(folder.rglob("*"), reverse=True):
        file.unlink() if file.is_file() else file.rmdir()
    folder.rmdir()
