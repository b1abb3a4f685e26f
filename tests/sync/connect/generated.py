"""Runs a training loop that is generated from a seed, with `connect` or as the plain loop.

    python generated.py SEED [plain]

It appends the figures that it would print to the file "figures", and saves "gpt.pt" at its end.
With TEST_SIGNAL="NAME TICK", it gets that signal at that tick. Each phase of a step is a tick.
"""

import json
import math
import os
import random
import signal
import sys
from contextlib import nullcontext, suppress
from types import SimpleNamespace
from typing import NamedTuple

import torch
from torch import nn
from torch.utils.data import DataLoader

EPOCHS = 4
ROWS = 150
BATCH = 16
BAD_ROWS = [5, 149]


class Loop(NamedTuple):
    data: str
    accumulation: int
    update: str
    schedule: str
    skips_bad_batches: bool
    breaks: bool
    has_bar: bool
    catches: bool
    first_epoch: int


def loop_of(seed: int) -> Loop:
    draw = random.Random(seed)
    kinds = ["loader", "permutation", "time first", "list", "own generator", "split"]
    data = kinds[seed % len(kinds)]
    accumulation = 1 if data == "split" else draw.choice([1, 1, 2, 3])
    update = draw.choice(["sgd", "sgd", "by hand"])
    schedule = draw.choice(["step", "epoch", "plateau"])
    skips = data != "split" and accumulation == 1 and draw.random() < 0.6
    return Loop(
        data=data,
        accumulation=accumulation,
        update=update,
        schedule=schedule,
        skips_bad_batches=skips,
        # A machine could reach the `break` in a batch that another has left out, which is an error.
        breaks=accumulation == 1 and draw.random() < 0.3 and not skips,
        has_bar=draw.random() < 0.5,
        catches=draw.random() < 0.4,
        first_epoch=draw.choice([0, 1]),
    )


class PlainRun:
    """Has the methods of a `Run`, and does what a loop without thinwire would."""

    epochs = steps = range
    split = iter

    def batches(self, loader, dim):
        return loader

    def all_reduce(self, metrics, sums):
        return {name: torch.as_tensor(value).item() for name, value in (metrics | sums).items()}

    def map(self, function, items):
        return [function(each) for each in items]


class Training:
    def __init__(self, loop: Loop) -> None:
        torch.manual_seed(0)
        self.loop = loop
        self.x = torch.randn(ROWS, 3, 4)
        self.y = self.x.sum((1, 2)).gt(0).long()
        if loop.skips_bad_batches:
            self.x[BAD_ROWS] = math.nan
        self.model = nn.Sequential(nn.Flatten(), nn.Linear(12, 16), nn.Tanh(), nn.Linear(16, 2))
        self.ema = torch.optim.swa_utils.AveragedModel(self.model)
        self.generator = torch.Generator().manual_seed(1)
        self.progress = SimpleNamespace(steps=0, total=0.0, hits=0.0, best=math.inf, rate=0.1)
        self.objects = [self.model, self.ema, self.generator]
        if loop.update == "sgd":
            self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1, momentum=0.5)
            self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.95)
            self.objects += [self.optimizer, self.scheduler]
        self._ticks = 0

    def tick(self) -> None:
        self._ticks += 1
        name, _, at = os.environ.get("TEST_SIGNAL", "").partition(" ")
        if at == str(self._ticks):
            signal.raise_signal(signal.Signals[name])

    def show(self, name, value) -> None:
        with open("figures", "a") as figures:
            print(json.dumps([name, value]), file=figures)

    def loader(self):
        pairs = list(zip(self.x, self.y, strict=True))
        if self.loop.data == "loader":
            return DataLoader(pairs, BATCH, shuffle=True)
        if self.loop.data == "own generator":
            return DataLoader(pairs, BATCH, shuffle=True, generator=self.generator)
        if self.loop.data == "list":
            return DataLoader(pairs, BATCH, True, collate_fn=lambda b: tuple(zip(*b, strict=True)))
        batches = [(self.x[rows], self.y[rows]) for rows in torch.randperm(ROWS).split(BATCH)]
        if self.loop.data == "time first":
            return [(x.transpose(0, 1), y) for x, y in batches]
        return batches

    def loss_and_hits(self, x, y):
        if self.loop.data == "list":
            x, y = torch.stack(x), torch.stack(y)
        scores = self.model(x.transpose(0, 1) if self.loop.data == "time first" else x)
        self.tick()
        return nn.functional.cross_entropy(scores, y), (scores.argmax(1) == y).sum()

    def lower_rate(self) -> None:
        self.progress.rate *= 0.95
        if self.loop.update == "sgd":
            self.scheduler.step()

    def take_step(self, run, loss, hits) -> None:
        progress = self.progress
        metrics = run.all_reduce({"loss": loss}, sums={"hits": hits})
        self.tick()
        if self.loop.update == "sgd":
            self.optimizer.step()
        else:
            for p in self.model.parameters():
                p.data.add_(p.grad, alpha=-progress.rate)
        self.tick()
        self.model.zero_grad()
        if self.loop.schedule == "step":
            self.lower_rate()
        self.ema.update_parameters(self.model)
        progress.steps += 1
        progress.total += metrics["loss"]
        progress.hits += metrics["hits"]

    def train_on_batches(self, run) -> None:
        loop = self.loop
        loader = self.loader()
        batches = run.batches(loader, dim=1 if loop.data == "time first" else None)
        if loop.has_bar:
            from tqdm import tqdm

            batches = tqdm(batches, disable=True)
        for index, (x, y) in enumerate(batches):
            self.tick()
            loss, hits = self.loss_and_hits(x, y)
            if loss.isnan():
                continue
            (loss / loop.accumulation).backward()
            # The epoch's last batch is short, and with 3 batches in a step it joins the next epoch.
            if (index + 1) % loop.accumulation == 0:
                self.take_step(run, loss, hits if loop.accumulation == 1 else 0)
            if loop.breaks and self.progress.steps % 7 == 0:
                break

    def train_on_steps(self, run) -> None:
        for _ in run.steps(9):
            self.tick()
            total = all_hits = 0
            for rows in run.split(torch.randint(ROWS, (5, 4))):
                loss, hits = self.loss_and_hits(self.x[rows], self.y[rows])
                (loss / 5).backward()
                total, all_hits = total + loss.detach() / 5, all_hits + hits
            self.take_step(run, total, all_hits)
            if self.loop.breaks and self.progress.steps % 7 == 0:
                break

    @torch.no_grad()
    def evaluate(self, rows):
        self.tick()
        return nn.functional.cross_entropy(self.ema(self.x[rows]), self.y[rows]).item()

    def train(self, run) -> None:
        loop = self.loop
        progress = self.progress
        for epoch in run.epochs(loop.first_epoch, loop.first_epoch + EPOCHS):
            self.tick()
            progress.total = progress.hits = 0.0
            (self.train_on_steps if loop.data == "split" else self.train_on_batches)(run)
            self.tick()
            has_improved = progress.total < 0.9 * progress.best
            progress.best = min(progress.best, progress.total)
            if loop.schedule == "epoch" or (loop.schedule == "plateau" and not has_improved):
                self.lower_rate()
            losses = run.map(self.evaluate, torch.arange(10, 70).split(20))
            self.show(f"epoch {epoch}", [progress.steps, progress.hits, progress.total, *losses])
        weights = {"model": self.model.state_dict(), "ema": self.ema.state_dict()}
        torch.save(weights | {"ticks": self._ticks}, "gpt.pt")


def main(seed: int, is_plain: bool) -> None:
    training = Training(loop_of(seed))
    connection = nullcontext(PlainRun())
    if not is_plain:
        import thinwire as tw

        objects = *training.objects, tw.Variables(training.progress)
        connection = tw.connect(*objects, listen=os.environ.get("LISTEN"), min_bits=16)
    caught = suppress(KeyboardInterrupt) if training.loop.catches else nullcontext()
    with connection as run, caught:
        training.train(run)


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)
    main(int(sys.argv[1]), sys.argv[2:] == ["plain"])
