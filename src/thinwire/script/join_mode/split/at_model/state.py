"""Undoes what a forward pass does to a module and to the random generators."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from torch import nn

from thinwire.base.global_rngs import HOST_RNGS, preserved
from thinwire.base.private_apis.module_calls import WriteLog, is_plain_tensor
from thinwire.base.private_apis.torch import BeforeCall, own_buffers, own_parameters

Changes = dict[str, Any]
"""The new value of each attribute, buffer and parameter that a pass has changed, by its name."""
_TABLES_OF_TORCH = frozenset(vars(nn.Module()))


@contextmanager
def unchanged(module: nn.Module, written: Collection[str] | None = None) -> Iterator[Changes]:
    """Restores a module and its submodules after a block, and then fills in what had changed.

    Args:
        module: the module.
        written: the names of all tensors that the block changes in place. By default each operation
            is watched to find them, which compiled code does not allow.
    """
    tables = [
        (f"{prefix}.".lstrip("."), table, {**table})
        for prefix, each in module.named_modules()
        for table in (vars(each), own_buffers(each), own_parameters(each))
    ]
    values = {f"{prefix}{name}": v for prefix, _, saved in tables for name, v in saved.items()}
    tensors = {
        name: (value, value.data) for name, value in values.items() if is_plain_tensor(value)
    }
    lists = {name: (value, [*value]) for name, value in values.items() if type(value) is list}
    dictionaries = {
        name: (value, {**value})
        for name, value in values.items()
        if type(value) is dict and name.rpartition(".")[2] not in _TABLES_OF_TORCH
    }
    changes: Changes = {}
    log = WriteLog(tensor for tensor, _ in tensors.values())
    log.keep(values.get(name) for name in written or ())
    try:
        with log if written is None else nullcontext():
            yield changes
    finally:
        for name, (tensor, data) in tensors.items():
            if id(tensor) in log.originals or tensor.data_ptr() != data.data_ptr():
                changes[name] = tensor.detach().clone()
                tensor.data = data
        for tensor, original in log.originals.values():
            tensor.data.copy_(original)
        for name, (items, saved_items) in lists.items():
            if len(items) != len(saved_items):
                changes[name] = items[-1] if items else None
            items[:] = saved_items
        for name, (entries, saved) in dictionaries.items():
            new = {
                key: each for key, each in entries.items() if saved.get(key, changes) is not each
            }
            changes.update({f"{name}[{key!r}]": value for key, value in new.items()})
            entries.clear()
            entries.update(saved)
        for prefix, table, saved in tables:
            if BeforeCall.PLACE in table:  # A watcher that has stopped must not return.
                saved[BeforeCall.PLACE] = table[BeforeCall.PLACE]
            new = {n: value for n, value in table.items() if saved.get(n, changes) is not value}
            changes.update({f"{prefix}{name}": value for name, value in new.items()})
            table.clear()
            table.update(saved)


@contextmanager
def switched_off(flag: str, layers: Iterable[nn.Module]) -> Iterator[None]:
    """Sets an attribute to False for a block, in those layers in which it is True."""
    switched = [layer for layer in layers if getattr(layer, flag, False)]
    for layer in switched:
        setattr(layer, flag, False)
    try:
        yield
    finally:
        for layer in switched:
            setattr(layer, flag, True)


@contextmanager
def without_trace(module: nn.Module, written: Collection[str] | None = None) -> Iterator[Changes]:
    """Like `unchanged`, and also restores the generators of Python, NumPy and torch's CPU."""
    with preserved(HOST_RNGS), unchanged(module, written) as changes:
        yield changes
