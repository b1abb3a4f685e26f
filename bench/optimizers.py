"""Every optimizer of torch.optim, timm, prodigyopt and schedulefree, under DDP and with thinwire.

    pip install timm prodigyopt schedulefree opt_einsum
    torchrun --nproc-per-node 2 -m bench.optimizers [NAME ...]

Each trains one small classifier with the learning rate that is best under DDP. Rows that are stored
are skipped; those that are named are measured again.
"""

from __future__ import annotations

import logging
import math
import sys
import warnings
from collections.abc import Callable
from functools import cache, partial
from importlib import import_module
from importlib.metadata import version
from importlib.util import find_spec, module_from_spec
from statistics import median
from types import ModuleType
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

import thinwire as tw
from bench import stored

NAME, COMMAND = "optimizers", "torchrun --nproc-per-node 2 -m bench.optimizers"
STEPS, BY_CLASS_STEPS, BATCH, DECAY = 400, 200, 32, 0.01
RATES = (0.002, 0.01, 0.1, 1.0)
WARNINGS = ("plain mean", "diverges", "pull the model back", "undoes each round")
Maker = Callable[[nn.Module, float], Any]


def noise(seed: int, *shape: int) -> Tensor:
    """Returns normal values."""
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


@cache
def batch(seed: int, by_class: bool, size: int = BATCH) -> tuple[Tensor, Tensor]:
    """Returns points and labels; `by_class` gives even seeds five classes, odd ones the rest."""
    x = noise(seed, size, 32)
    if not by_class:
        return x, ((x @ noise(1, 32, 24) / 4).tanh() @ noise(2, 24, 10)).argmax(1)
    labels = torch.arange(size) % 5 + 5 * (seed % 2)
    return x + 0.6 * noise(3, 10, 32)[labels], labels


def batches(seeds: list[int], by_class: bool, size: int = BATCH) -> list[Tensor]:
    """Returns the batches of these seeds as one."""
    return list(map(torch.cat, zip(*(batch(seed, by_class, size) for seed in seeds), strict=True)))


def train(make: Maker, lr: float, by_class: bool, rounds: bool) -> float:
    """Returns the loss on new data, or `by_class` the accuracy in the worst class.

    Without `rounds` this rank alone trains on the batches of both, which is what DDP computes.
    """
    torch.manual_seed(0)
    model: nn.Module = nn.Sequential(
        nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)
    )
    optimizer, steps = make(model, lr), BY_CLASS_STEPS if by_class else STEPS
    model = tw.DistributedDataParallel(model, H=8) if rounds else model
    ranks, kind = [dist.get_rank()] if rounds else [0, 1], type(optimizer).__name__
    getattr(optimizer, "train", int)()

    def backward(x: Tensor, labels: Tensor) -> Tensor:
        model.zero_grad()
        loss = nn.functional.cross_entropy(model(x), labels)
        loss.backward(create_graph=getattr(optimizer, "is_second_order", False))
        for p in model.parameters() if kind == "SparseAdam" else ():
            p.grad = p.grad.to_sparse()
        return loss

    for step in range(steps):
        for group in () if "ScheduleFree" in kind else optimizer.param_groups:
            group["lr"] = lr * min(1.0, 2 * (1 - step / steps))
        closure = partial(backward, *batches([100 + 2 * step + r for r in ranks], by_class))
        if kind == "LBFGS" or kind.endswith("Closure"):
            loss = optimizer.step(torch.enable_grad()(closure))
        else:
            loss, _ = closure(), optimizer.step()
        if not rounds and not loss < 20:
            return 0.0 if by_class else math.inf
    getattr(optimizer, "eval", int)()
    x, labels = batches([6, 7], by_class, 2000)
    with torch.no_grad():
        answers = model.eval()(x)
    if by_class:
        return min(float((answers[labels == c].argmax(1) == c).float().mean()) for c in range(10))
    return float(nn.functional.cross_entropy(answers, labels))


def of_class(kind: type, model: nn.Module, lr: float) -> Any:
    """Returns an optimizer with weight decay, if it has that argument."""
    for p in model.parameters() if kind.__name__ == "Muon" else ():
        p.requires_grad_(p.dim() == 2)
    params = [p for p in model.parameters() if p.requires_grad]
    more = {"max_iter": 3, "history_size": 5} if kind.__name__ == "LBFGS" else {}
    try:
        return kind(params, lr=lr, weight_decay=DECAY)
    except TypeError:
        return kind(params, lr=lr, **more)


def timm_optim() -> Any:
    """Returns `timm.optim` without timm's models, which need a torchvision that fits torch."""
    sys.modules["timm"] = module_from_spec(find_spec("timm"))
    sys.modules["timm.models"] = models = ModuleType("timm.models")
    vars(models)["group_parameters"] = None
    return import_module("timm.optim")


def makers() -> dict[str, Maker]:
    """Returns all optimizers that run on a CPU without a further package."""
    found: dict[str, Maker] = {}
    for package in map(import_module, ("torch.optim", "prodigyopt", "schedulefree")):
        for name, kind in sorted(vars(package).items()):
            if isinstance(kind, type) and torch.optim.Optimizer in kind.__mro__[1:]:
                found[f"{package.__name__}.{name}"] = partial(of_class, kind)
            elif "Wrapper" in name:
                base = partial(of_class, torch.optim.SGD)
                found[f"schedulefree.{name}"] = lambda *a, kind=kind, base=base: kind(base(*a))
    timm = timm_optim()
    for name in [*timm.list_optimizers(exclude_filters=["fused*", "bnb*"]), "lookahead_adamw"]:
        found[f"timm.{name}"] = lambda m, lr, n=name: timm.create_optimizer_v2(m, n, lr, DECAY)
    return found


def of_both(own: Any) -> list[Any]:
    """Returns what each rank gives."""
    dist.all_gather_object(both := [None, None], own)
    return both


def measure(make: Maker, old: stored.Row, told: list[str]) -> dict[str, Any]:
    """Returns an optimizer's row; `told` collects thinwire's warnings."""
    row = {name: old[name] for name in ("lr", "ddp", "ddp_by_class") if name in old}
    if not row:
        own = min((train(make, lr, False, False), lr) for lr in RATES[dist.get_rank() :: 2])
        row["ddp"], row["lr"] = min(of_both(own))
        row["ddp_by_class"] = train(make, row["lr"], True, False)
    told.clear()
    try:
        row["thinwire"] = max(of_both(train(make, row["lr"], False, True)))
        row["by_class"] = min(of_both(train(make, row["lr"], True, True)))
    except tw.ThinwireError as error:
        told.append(str(error))
    row = {name: round(value, 4) for name, value in row.items()}
    return {**row, "told": list(dict.fromkeys(told))}


def page(rows: list[stored.Row]) -> list[str]:
    """Returns the paragraphs and tables of the page."""
    ratios = [row.get("thinwire", math.inf) / row["ddp"] for row in rows]
    told = [sorted({w for w in WARNINGS for line in row["told"] if w in line}) for row in rows]
    lines = [
        [
            f"`{row['optimizer']}`", f"{row['lr']:g}", f"{row['ddp']:.3f}",
            f"{100 * (ratio - 1):+.1f} %" if ratio < 10 else "fails",
            *(f"{100 * row.get(name, 0):.0f} %" for name in ("ddp_by_class", "by_class")),
            ", ".join(words),
        ]
        for row, ratio, words in zip(rows, ratios, told, strict=True)
    ]  # fmt: skip
    versions = sorted({f"{row['optimizer'].partition('.')[0]} {row['version']}" for row in rows})
    far = [words for ratio, words in zip(ratios, told, strict=True) if not ratio <= 1.15]
    head = [
        "optimizer",
        "rate",
        "DDP's loss",
        "thinwire",
        "worst class: DDP",
        "thinwire",
        "warning",
    ]
    return [
        "# Optimizers",
        f"{stored.source(rows)} With {', '.join(versions)}; one seed.",
        f"**{len(rows) - len(far)} of {len(rows)} optimizers end within 15 % of their own loss "
        f"under DDP.** thinwire warns about {sum(map(bool, far))} of the rest. The median change "
        f"in loss is {100 * (median(ratios) - 1):+.1f} %.",
        f"Two workers train an MLP of 6,922 parameters for {STEPS} steps, with `isoloco`, a fixed "
        f"H = 8 and a weight decay of {DECAY}. *Rate* is the best of {len(RATES)} learning rates "
        "for DDP, which is computed as one process with the batches of both workers. The first "
        "*thinwire* column is the change in loss relative to DDP. timm's optimizers from apex "
        "and bitsandbytes are left out.",
        f"In a second job of {BY_CLASS_STEPS} steps, each worker has five of ten classes. The "
        "*worst class* columns give the lowest accuracy of any class, under DDP and with thinwire.",
        stored.table(head, lines),
    ]


def main() -> None:
    """Measures the rows that are missing or named."""
    torch.set_num_threads(1)
    torch.compiler.set_stance("force_eager")  # timm's Kron would compile for minutes.
    warnings.simplefilter("ignore")
    dist.init_process_group("gloo")
    told: list[str] = []
    logging.getLogger("thinwire").addHandler(heard := logging.Handler(logging.WARNING))
    vars(heard)["emit"] = lambda record: told.append(record.getMessage())
    rows = {row["optimizer"]: row for row in stored.rows_of(NAME)}
    done = {row["optimizer"] for row in stored.reusable(NAME)}
    for name, make in makers().items():
        if name in sys.argv[1:] if sys.argv[1:] else name not in done:
            row = measure(make, rows.get(name, {}), told)
            if dist.get_rank() == 0:
                row["version"] = version(name.partition(".")[0])
                stored.store(NAME, COMMAND, {"optimizer": name}, row)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
