"""What each way of training promises. The tests hold each cell, and the manual prints them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

WAYS = ("process group", "elastic", "bucket", "hub")
YES, REFUSED = "yes", "refused"
ALL = (YES,) * 4

TABLE: dict[str, tuple[str, str, str, str]] = {
    "`isoloco()`, the default": (YES, YES, YES, REFUSED),
    "`qsparse_local_sgd()`": (YES, YES, YES, "its H; the hub's compressor"),
    "no `exchange=`, with a compressor or without": (YES, YES, YES, "the hub's settings"),
    "`agreed_model()` and `model.state_dict()` between rounds": ALL,
    "export of the global model": ALL,
    "the same weights loaded before step 1": (YES, YES, REFUSED, REFUSED),
    "the same weights loaded between rounds": (YES, YES, REFUSED, "sent as an update; a warning"),
    "weights loaded on one worker alone": (
        REFUSED,
        REFUSED,
        REFUSED,
        "sent as an update; a warning",
    ),
    "a layer frozen between rounds": (YES, REFUSED, REFUSED, REFUSED),
    "frozen weights that differ": ("all take rank 0's", REFUSED, REFUSED, REFUSED),
    "`finish()` with local steps left": ALL,
    "`finish()` after all loaded the same weights": ALL,
    "`finish()` after each loaded other weights": ("their mean",) * 3 + ("each keeps its own",),
    "stop, and resume by `Snapshots`": ALL,
    "stop, and resume by `state_dict`": ALL,
    "`Timed`": ALL,
    "`outer_on`, `residual`": ALL,
    "a bound, with three workers": (YES, YES, YES, "`thinwire hub --bound`"),
    "a bound, with two workers": (REFUSED,) + ("off; a warning",) * 2 + ("off",),
    "a NaN on one worker": ("all raise",) * 2 + ("it raises; the others continue",) * 2,
    '`Watch(nonfinite="skip")`': (YES, REFUSED, REFUSED, REFUSED),
    "`late`": (YES, YES, YES, REFUSED),
    "`fragments`": (YES, YES, REFUSED, REFUSED),
    "BatchNorm statistics: saved with their weights, equal after `sync()`": ALL,
    "other buffers that training changes": ("each its own; a warning",) * 4,
    '`buffers="average"`': (YES, YES, REFUSED, REFUSED),
    "a warning if workers train on the same batches": (YES, YES, YES, "in the hub's log"),
    "`Evened`, `Isotropic`": (YES, YES, YES, REFUSED),
    '`H="auto"`': (YES, REFUSED, REFUSED, REFUSED),
    "`attach`": ALL,
    "`tw.DistributedDataParallel`: it scores what it saves, and resumes": ALL,
    "Trainer, Lightning, Accelerate: one model, from different batches": ALL,
    "their checkpoints hold the global model; stop and resume": ALL,
    "their best model at the end": (YES, YES, YES, "each worker its own best"),
    "Trainer and Lightning with `Timed`": (REFUSED,) * 2
    + ("each its own schedule; a warning",) * 2,
    "Accelerate with `Timed`": ALL,
    "a second `train()` or `fit`": ALL,
}
LONG_ON_MACHINES = (
    "their best", "Trainer and", "Accelerate with", "a second", "a bound", "`Evened`", "`late`",
    "`fragments`", "`Timed`", "`outer_on`", "`attach`", "`tw.Distributed",
    "stop, and resume by `Snapshots`",
)  # fmt: skip
"""Rows that CI leaves out with four processes; `make exhaustive` runs them."""


class Variant(str):
    """The way "process group" beside another engine than Gloo, as with NCCL; it promises the same.

    Attributes:
        each: the ranks of each worker; several are a machine, with DDP among them.
    """

    each = 1


def variant(each: int, way: str = WAYS[0]) -> Variant:
    made = Variant(way)
    made.each = each
    return made


def cell(row: str) -> Callable[[Any], Any]:
    """Runs a test for each way, as `way`, with that way's entry of a row as `promise`."""
    promises = TABLE[row]
    ways = [pytest.param(*pair, id=pair[0]) for pair in zip(WAYS, promises, strict=True)]
    # Machines have that engine, too, so CI needs little of it alone.
    rare = [] if row == "`isoloco()`, the default" else [pytest.mark.exhaustive]
    long = row.startswith(LONG_ON_MACHINES)
    ways += [
        pytest.param(variant(1), promises[0], id="another engine", marks=rare),
        pytest.param(variant(2), promises[0], id="machines", marks=rare if long else []),
    ]
    cases = pytest.mark.parametrize(("way", "promise"), ways)
    return lambda test: pytest.mark.network(cases(test))


def markdown() -> str:
    """Returns the table as docs/python/groups.md has it."""
    rows = [("", *WAYS), ("---",) * 5, *((row, *cells) for row, cells in TABLE.items())]
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


if __name__ == "__main__":
    print(markdown(), end="")
