"""Writes scripts from a seed that mix metrics, per-sample state, couplings and accumulation."""

from __future__ import annotations

import ast
import random
from textwrap import indent
from typing import NamedTuple

HEAD = """
import collections, json, os, sys
import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

BATCH, SIZE, EPOCHS = {batch}, {size}, 3
rank = int(os.environ.get("RANK", 0))
torch.manual_seed({seed} + rank)
inputs = torch.randn(SIZE, 10)
labels = (inputs @ torch.randn(10, 5) + torch.randn(SIZE, 5)).argmax(1)
dataset = TensorDataset(torch.arange(SIZE), inputs, labels)
rows = []

class Counting(nn.Tanh):
    def forward(self, x):
        rows.append(len(x))
        return super().forward(x)

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(10, 14), Counting(), nn.Linear(14, 14))
        self.last = nn.Linear(14, 5)
        self.register_buffer("level", torch.zeros(14))

    def forward(self, x, y=None):
        h = self.body(x)
        {inside}
        out = self.last(h)
        if y is None:
            return out
        loss = F.cross_entropy(out, y)
        {own_term}
        return dict(logits=out, loss=loss)

class Meter:
    total = count = 0
    def update(self, value, n=1):
        self.total += value * n
        self.count += n

class Fused(torch.autograd.Function):
    @staticmethod
    def forward(ctx, out):
        scores = (out @ out.T).softmax(1)
        ctx.gradient = (scores + scores.T) @ out / len(out)
        return (out @ out.T).logsumexp(1).mean()
    @staticmethod
    def backward(ctx, gradient):
        return gradient * ctx.gradient

def accuracy(scores, target):
    return scores.argmax(1).eq(target).float().mean().item()

def mixup(x):
    return 0.7 * x + 0.3 * x[torch.randperm(len(x))]

def endless(loader):
    while True:
        yield from loader

model, extra = Net(), nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 5))
both = nn.ModuleList([model, extra]) if {has_extra} else model
last_layer = model.last
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
    model, extra = map(nn.parallel.DistributedDataParallel, (model, extra))
first = nn.utils.parameters_to_vector(both.parameters()).detach()
optimizer = torch.optim.SGD(both.parameters(), 0.05, momentum=0.5)
loader = DataLoader(dataset, BATCH, shuffle={shuffles}, generator=torch.Generator().manual_seed(1))
soft, hardness, queue = F.one_hot(labels, 5).float(), torch.ones(SIZE), torch.zeros(3 * BATCH, 5)
LATE = 0
prior, history, counter = torch.ones(5), dict(), collections.Counter()
"""
TAIL = """
last = torch.cat([each.flatten() for each in both.state_dict().values()])
moved = nn.utils.parameters_to_vector(both.parameters()).detach() - first
kept = [*soft.flatten().tolist(), *hardness.tolist(), *queue.flatten().tolist(), *prior.tolist()]
kept += [history.get(n, 0) for n in range(SIZE)] + [counter[n] for n in range(5)]
found = dict(last=last.tolist(), move=moved.norm().item(), kept=kept, rows=sum(rows))
json.dump(found, open(sys.argv[1] + "-" * rank + ".json", "w"))
if "RANK" in os.environ:
    torch.distributed.destroy_process_group()
"""
SOURCES = {
    "a loader": ["for index, (ids, x, y) in enumerate(loader):"],
    "a batch": ["for index, batch in enumerate(loader):", "ids, x, y = [*map(torch.clone, batch)]"],
    "an iterator": ["for index in range(len(loader)):", "ids, x, y = next(batches)"],
    "random rows": [
        "for index in range(SIZE // BATCH):",
        "ids = torch.randperm(SIZE)[:BATCH]",
        "x, y = inputs[ids], labels[ids]",
    ],
    "slices": [
        "for index, ids in enumerate(torch.randperm(SIZE).split(BATCH)):",
        "x, y = inputs[ids], labels[ids]",
    ],
}
"""The head of the loop over an epoch's batches, and the lines that complete a batch."""
CALLS = {
    "plain": ["out = model(x)", "loss = F.cross_entropy(out, y)"],
    "a sum": ["out = model(x)", "loss = F.cross_entropy(out, y, reduction='sum') / BATCH"],
    "ignored labels": ["out = model(x)", "loss = F.cross_entropy(out, y, ignore_index=0)"],
    "a loss inside": ["result = model(x, y)", "out = result['logits']", "loss = result['loss']"],
    "two models": ["out = extra(model(x))", "loss = F.cross_entropy(out, y)"],
    "two calls": ["out = model(x) + model(-x)", "loss = F.cross_entropy(out, y)"],
    "weights afterwards": [
        "out = model(x)",
        "loss = F.cross_entropy(out + F.linear(out, last_layer.weight[:, :5]), y)",
    ],
}
COUPLINGS = {
    "negatives": "0.3 * F.cross_entropy(out @ model(x + 0.1).T, torch.arange(len(out)))",
    "a covariance": "0.1 * (out.T @ out / len(out)).square().sum()",
    "dice": "-(out.softmax(1) * F.one_hot(y, 5)).sum() / out.softmax(1).square().sum()",
    "class weights": "F.cross_entropy(out, y, weight=1 / (1 + y.bincount(minlength=5)))",
    "balancing": "3 * out.softmax(1).mean(0).square().sum()",
    "neighbors": "(out[1:] - out[:-1]).square().mean()",
    "a fused kernel": "0.1 * Fused.apply(out)",
    "an optional term": "(out[y == 1].square().mean() if (y == 1).any() else 0)",
    "a late term": "((out @ out.T).logsumexp(1).mean() if epoch else 0)",
    "a warm-up": "0.2 * epoch * (out @ out.T).logsumexp(1).mean()",
    "mixed samples": "F.cross_entropy(model(mixup(x)), y)",
    "the hardest samples": "F.cross_entropy(out, y, reduction='none').topk(4)[0].mean()",
    "counted labels": "F.cross_entropy(out, y, 1 / torch.ones(5).index_add(0, y, x[:, 0].abs()))",
    "NumPy weights": "F.cross_entropy(out, y, 1 + torch.Tensor(np.histogram(y.numpy(), 5)[0]))",
}
"""Terms that a part of a batch computes differently."""
INSIDE = {
    "centering": "h = h - h.mean(0)",
    "a running mean": "h = h - self.level.lerp_(h.detach().mean(0), 0.1).clone()",
}
"""Couplings within the model."""
OWN_TERMS = {
    "a rare term": "if (is_rare := x[:, 0] > 2).any(): loss = loss + out[is_rare].square().mean()",
    "a late coupling": "if LATE: loss = loss + (out @ out.T).logsumexp(1).mean()",
}
"""Terms that a model adds to its own loss in some steps."""
STATES = {
    "soft labels": [
        "loss = loss + F.cross_entropy(out, soft[ids])",
        "soft[ids] = 0.7 * soft[ids] + 0.3 * out.detach().softmax(1)",
    ],
    "hardness": [
        "each = F.cross_entropy(out, y, reduction='none')",
        "loss = loss + (each * hardness[ids]).mean()",
        "hardness.index_copy_(0, ids, each.detach().clamp(max=2))",
    ],
    "a queue": [
        "loss = loss + 0.1 * (out @ queue.clone().T).logsumexp(1).mean()",
        "queue.copy_(torch.cat([out.detach(), queue])[: len(queue)])",
    ],
    "a prior": [
        "loss = loss + F.cross_entropy(out + prior.log(), y)",
        "prior.add_(y.bincount(minlength=5))",
    ],
    "a history": [
        "for n, p in zip(ids.tolist(), out.softmax(1)[:, 0].tolist()):",
        "    history[n] = history.get(n, 0) + p",
    ],
    "a counter": ["for label in y.tolist():", "    counter[label] += 1"],
    "a schedule": ["seen += len(x)", "optimizer.param_groups[0]['lr'] = 5 / (100 + seen)"],
}
"""What a loop keeps of its samples for later steps."""
METRICS = {
    "the mean loss": ("total += loss.item()", "total / (index + 1)"),
    "a meter": ("meter.update(loss.item(), len(x))", "meter.total / meter.count"),
    "a meter's count": ("meter.update(loss.item(), len(x))", "meter.total / SIZE"),
    "the loss by the dataset": ("total += loss.item() * x.size(0)", "total / SIZE"),
    "hits": ("total += (out.argmax(1) == y).sum().item()", "total / SIZE"),
    "a function": ("values.append(accuracy(out, y))", "np.mean(values)"),
    "a confusion matrix": (
        "np.add.at(matrix, (y.numpy(), out.argmax(1).numpy()), 1)",
        "matrix.sum()",
    ),
    "predictions": ("values += out.softmax(1)[:, 0].tolist()", "sum(values)"),
    "a maximum": ("total = max(total, out.abs().max().item())", "total"),
    "labels": ("values.extend(y.tolist())", "sum(values)"),
    "sizes": ("values.append(len(x))", "sum(values)"),
}
"""What a loop notes after each batch, and prints after each epoch."""


class Script(NamedTuple):
    """One choice of each kind; "" stands for none."""

    seed: int = 0
    source: str = "a loader"
    call: str = "plain"
    coupling: str = ""
    inside: str = ""
    state: str = ""
    metric: str = "the mean loss"
    window: int = 1
    batch: int = 16
    is_in_function: bool = False
    ranks: int = 1
    own_term: str = ""

    @property
    def text(self) -> str:
        head, *fetch = SOURCES[self.source]
        note, figure = METRICS[self.metric]
        step = [
            *fetch,
            *CALLS[self.call],
            *([f"loss = loss + {COUPLINGS[self.coupling]}"] if self.coupling else []),
            *STATES.get(self.state, []),
            f"(loss / {self.window}).backward()",
            f"if (index + 1) % {self.window} == 0:",
            "    optimizer.step()",
            "    optimizer.zero_grad()",
            note,
        ]
        epoch = [
            "total, values, matrix, meter = 0, [], np.zeros((5, 5)), Meter()",
            "rows.clear()",
            "LATE = epoch",
            _block(head, step),
            f"rank or print('figure', float({figure}))",
        ]
        lines = [
            "seen = 0",
            "batches = endless(loader)",
            _block("for epoch in range(EPOCHS):", epoch),
        ]
        if self.is_in_function:
            lines = [
                _block("def train(model, loader):", ["global LATE", *lines]),
                "train(model, loader)",
            ]
        start = HEAD.format(
            seed=self.seed,
            batch=self.batch,
            size=self.batch * self.window * 4,
            inside=INSIDE.get(self.inside, "pass"),
            own_term=OWN_TERMS.get(self.own_term, "pass"),
            has_extra=self.call == "two models",
            shuffles=self.seed % 2 == 0,
        )
        if self.source in ("random rows", "slices"):
            start = start.replace("loader = DataLoader", "loader = None  # ")
        return start + "\n".join(lines) + TAIL


def _block(head: str, lines: list[str]) -> str:
    return head + "\n" + indent("\n".join(lines), "    ")


MISLEADING_WORDS = ["loss", "total", "step", "log", "count", "best", "batch", "acc", "x", "print"]


def with_random_names(text: str, seed: int) -> str:
    """Renames all variables, functions and classes of a script, except its methods."""
    tree = ast.parse(text)
    nodes = [*ast.walk(tree)]
    names = {n.id for n in nodes if isinstance(n, ast.Name) and isinstance(n.ctx, ast.Store)}
    names |= {n.arg for n in nodes if isinstance(n, ast.arg)}
    definitions = [n for n in tree.body if isinstance(n, ast.FunctionDef | ast.ClassDef)]
    names |= {definition.name for definition in definitions}
    classes = (each for each in definitions if isinstance(each, ast.ClassDef))
    fields = (n for each in classes for n in each.body if isinstance(n, ast.Assign))
    of_classes = {target for field in fields for target in field.targets}
    draw = random.Random(seed)
    new = {
        name: "_".join([*draw.sample(MISLEADING_WORDS, 2), str(number)])
        for number, name in enumerate(sorted(names))
    }
    for node in nodes:
        if isinstance(node, ast.Name) and node not in of_classes:
            node.id = new.get(node.id, node.id)
        elif isinstance(node, ast.arg):
            node.arg = new.get(node.arg, node.arg)
        elif isinstance(node, ast.Global):
            node.names = [new.get(name, name) for name in node.names]
    for definition in definitions:
        definition.name = new.get(definition.name, definition.name)
    return ast.unparse(tree)


def script_of(seed: int) -> Script:
    """Returns a script. Each feature is absent in some, since one can mask another."""
    draw = random.Random(seed)

    def sometimes(among, chance: float) -> str:
        return draw.choice([*among]) if draw.random() < chance else ""

    return Script(
        seed=seed,
        source=draw.choice([*SOURCES, "a loader", "a loader"]),
        call=draw.choice([*CALLS]),
        coupling=sometimes(COUPLINGS, 0.4),
        inside=sometimes(INSIDE, 0.1),
        state=sometimes(STATES, 0.4),
        metric=sometimes(METRICS, 0.6) or "the mean loss",
        window=draw.choice([1, 1, 2, 3]),
        batch=draw.choice([10, 16, 24]),
        is_in_function=draw.random() < 0.5,
        ranks=2 if draw.random() < 0.1 else 1,
        own_term=sometimes(OWN_TERMS, 0.5),
    )
