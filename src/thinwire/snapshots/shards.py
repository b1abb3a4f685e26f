"""Sharded tensors in snapshots: each rank writes its shard, and where in the tensor it belongs.

So a worker can resume with another number of ranks: its shards are joined, and split again. All
this works on plain data, as it was read from the files.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, cast

import torch  # noqa: F401 - of the examples
from torch import Tensor

from thinwire.base import host
from thinwire.base.private_apis.torch import is_sharded
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.site import held_as, local, span_of

State = dict[str, Any]
ENTRIES = "entries "
"""The prefix of a rank's element range of a tensor in a snapshot's header: "entries 0:9"."""


def part_of(tensor: Tensor) -> State:
    """Returns this rank's shard of a DTensor, as plain data."""
    low, high, rows = span_of(tensor)
    held = cast(Any, tensor).to_local().detach().to(host.CPU, copy=True)
    return {"shard": held, "low": low, "high": high, "rows": rows, "shape": list(tensor.shape)}


def is_part(value: Any) -> bool:
    """Returns whether `value` is a shard that `part_of` returned."""
    return isinstance(value, dict) and value.keys() == {"shard", "low", "high", "rows", "shape"}


def spread(value: Any, like: Tensor) -> Any:
    """Returns the value with all shards turned back into DTensors, sharded like `like`.

    Args:
        value: a shard from `part_of`, a dictionary that may hold some, or anything else.
        like: a DTensor of the same shape, if there are shards.
    """
    if is_part(value):
        return held_as(like, value["shard"].to(local(like).device))
    if isinstance(value, dict):
        return {name: spread(each, like) for name, each in value.items()}
    return value


def joined(
    states: Sequence[State], own: State, params: Sequence[Tensor], model: Mapping[str, Any]
) -> State:
    """Reshards a worker's saved states to its current number of ranks; returns this rank's state.

    Args:
        states: the state that each rank of the worker wrote, in rank order.
        own: this rank's header, with "tensors", "settings" and "shard".
        params: the inner optimizer's parameters, in its order.
        model: the state of the model as it is now.

    Raises:
        ConfigError: a tensor was not sharded by rows, or layers were frozen or unfrozen during the
            run.
    """
    first = states[own.get("shard", 0) % len(states)]
    rounds, inner = first["optimizer"], first["optimizer"]["inner"]
    each = [state["optimizer"] for state in states]
    if any("layout" in state for state in each):
        raise ConfigError(
            "this snapshot was taken after layers were frozen or unfrozen during the run; resume "
            f"with {len(states)} ranks for each worker, as when it was written"
        )
    d = rounds["anchor"].shape

    def cut(name: str, part: str, within: str = "") -> Tensor:
        held = [state[within][name] if within else state[name] for state in each]
        old = [entries_of(state["tensors"], part) for state in each]
        return recut(held, old, entries_of(own["tensors"], part)).to(held[0].dtype)

    def cut_all(within: str) -> State:
        return {
            name: cut(name, "parameter", within) if held.shape == d and d != () else held
            for name, held in rounds[within].items()
        }

    moved = {
        number: {
            key: merged([state["inner"]["state"][number][key] for state in each], params[number])
            for key in held
        }
        for number, held in inner["state"].items()
    }
    return {
        **first,
        "model": {
            name: merged([state["model"][name] for state in states], model.get(name))
            for name in first["model"]
        },
        "optimizer": {
            **rounds,
            "anchor": cut("anchor", "parameter"),
            "mem": cut_all("mem"),
            "outer": cut_all("outer"),
            **({"buffers": cut("buffers", "buffer")} if "buffers" in rounds else {}),
            "inner": {**inner, "state": moved},
            "tensors": own["tensors"],
            "settings": own["settings"] | {"N": rounds["settings"]["N"]},
        },
    }


def entries_of(tensors: Sequence[Sequence[str]], part: str) -> list[tuple[int, int, int]]:
    """Returns (first, end, total) for each tensor: the range of its elements that a rank holds.

    Args:
        tensors: each tensor's name, shape, dtype and part, and the rank's range if it is sharded.
        part: "parameter" or "buffer"; tensors of the other kind are left out.

    Example:
        >>> entries_of([["w", "(3, 2)", "float32", "parameter", "entries 4:6"]], "parameter")
        [(4, 6, 6)]
    """
    found = []
    for name, shape, _, which, *cut in tensors:
        if which != part:
            continue
        whole = 1
        for n in shape.strip("()").split(","):
            whole *= int(n) if n.strip() else 1
        low, high = 0, whole
        if cut:
            if not cut[0].startswith(ENTRIES):
                raise ConfigError(f"tensor {name!r} {BY_ROWS}")
            low, high = (int(n) for n in cut[0].removeprefix(ENTRIES).split(":"))
        found.append((low, high, whole))
    return found


BY_ROWS = (
    "is not sharded by rows, in this snapshot or in this run, so it cannot be divided among "
    "another number of ranks: resume with as many ranks for each worker as when the snapshot was "
    "written"
)


def recut(
    held: Sequence[Tensor],
    old: Sequence[Sequence[tuple[int, int, int]]],
    new: Sequence[tuple[int, int, int]],
) -> Tensor:
    """Returns a new shard of a flat vector, assembled from the old shards.

    Args:
        held: the old shards.
        old: for each old shard, its element range in each tensor, as `entries_of` returns it.
        new: the new shard's element range in each tensor.

    Example:
        >>> pieces = [torch.tensor([0.0, 1.0]), torch.tensor([2.0, 3.0])]
        >>> recut(pieces, [[(0, 2, 4)], [(2, 4, 4)]], [(1, 3, 4)]).tolist()
        [1.0, 2.0]
    """
    result, at = host.zeros(sum(high - low for low, high, _ in new), host.CPU), 0
    starts = [0] * len(held)
    for number, (low, high, _) in enumerate(new):
        for piece, (vector, entries) in enumerate(zip(held, old, strict=True)):
            a, b, _ = entries[number]
            first, last = max(a, low), min(b, high)
            if first < last:
                there = starts[piece] + first - a
                result[at + first - low : at + last - low] = vector[there : there + last - first]
            starts[piece] += b - a
        at += high - low
    return result


def merged(values: Sequence[Any], like: Any) -> Any:
    """Returns this rank's shard of a tensor, assembled from the shards of a worker's old ranks.

    Args:
        values: shards of the tensor, or equal copies of the whole tensor.
        like: the tensor as this rank has it now.
    """
    first = values[0]
    shape = first["shape"] if is_part(first) else list(getattr(first, "shape", ()))
    if like is None or shape != list(like.shape) or not (is_part(first) or is_sharded(like)):
        return first
    if not is_part(first):
        whole = first.reshape(-1)
    else:
        if not all(value["rows"] for value in values):
            raise ConfigError(f"a tensor of shape {tuple(shape)} {BY_ROWS}")
        whole = first["shard"].new_empty(like.numel())
        for value in values:
            whole[value["low"] : value["high"]] = value["shard"].reshape(-1)
    if not is_sharded(like):
        return whole.view(like.shape)
    low, high, rows = span_of(like)
    if not rows:
        raise ConfigError(f"a tensor of shape {tuple(shape)} {BY_ROWS}")
    held = whole[low:high].view(like.to_local().shape).clone()
    return {"shard": held, "low": low, "high": high, "rows": rows, "shape": shape}
