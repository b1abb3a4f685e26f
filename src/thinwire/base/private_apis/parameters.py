"""Notices any access to a module's parameters.

An attribute, `parameters()`, `state_dict()`, a copy and a pickle all go through one private
dictionary of the module. While it is watched, a stand-in takes the place of that dictionary.
"""

from __future__ import annotations

import copy
import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from itertools import repeat
from operator import attrgetter, is_, setitem
from typing import Any

import torch
from torch import nn

from thinwire.base.private_apis.torch import COMPILER

TABLE = "_parameters"
DISABLING_COMPILER = (f"{COMPILER}.eval_frame",)
"""The compiler's modules that are on the stack of a function which it leaves alone."""


def _on_both(method: str) -> Any:
    """Returns a method that changes the module's own table, and keeps its stand-in equal."""

    def change(table: _WatchedTable, *args: Any, **kwargs: Any) -> Any:
        result = getattr(table.original, method)(*args, **kwargs)
        dict.clear(table)
        dict.update(table, table.original)
        return result

    return change


class _WatchedTable(dict[str, Any]):
    """A copy of a module's table of parameters, which reports reads."""

    __slots__ = ("original", "watches")
    watches: list[ParameterWatch]
    original: dict[str, Any]

    __setitem__ = _on_both("__setitem__")
    __delitem__ = _on_both("__delitem__")
    pop = _on_both("pop")
    popitem = _on_both("popitem")
    clear = _on_both("clear")
    update = _on_both("update")
    setdefault = _on_both("setdefault")

    def _is_read(self, is_pickled: bool = False) -> None:
        if not torch.compiler.is_compiling():
            for watch in tuple(self.watches):
                watch.notify(is_pickled)

    def __getitem__(self, name: str) -> Any:
        self._is_read()
        return self.original[name]

    def items(self) -> Any:
        self._is_read()
        return self.original.items()

    def values(self) -> Any:
        self._is_read()
        return self.original.values()

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        self._is_read()
        return copy.deepcopy(self.original, memo)

    def __reduce_ex__(self, _: Any) -> Any:
        self._is_read(is_pickled=True)
        return OrderedDict, (), None, None, iter(self.original.items())


class ParameterWatch:
    """Calls a function before each read of these modules' parameters, between `start` and `stop`.

    Args:
        modules: those with a table of another kind, such as scripted ones, are left out.
        notify: is told whether the module is being pickled.
    """

    def __init__(self, modules: Sequence[nn.Module], notify: Callable[[bool], None]) -> None:
        self._modules = modules
        self.notify = notify
        self._is_on = False
        # While no other watch shares them, each step swaps the same tables, all in one call.
        self._attributes = [vars(module) for module in modules]
        self._tables: list[_WatchedTable] = []
        self._originals: list[dict[str, Any]] = []

    def _swap(self, old: Sequence[object], new: Sequence[object]) -> bool:
        """Replaces the tables of all modules, if they are the old ones; returns whether it has."""
        is_shared = sum(map(len, map(attrgetter("watches"), self._tables))) != len(self._modules)
        if is_shared or not all(map(is_, map(dict.get, self._attributes, repeat(TABLE)), old)):
            self._tables = []
            self._originals = []
            return False
        deque(map(setitem, self._attributes, repeat(TABLE), new), maxlen=0)
        return True

    def start(self) -> None:
        """Begins to watch."""
        if self._is_on:
            return
        self._is_on = True
        if self._swap(self._originals, self._tables):
            deque(map(dict.clear, self._tables), maxlen=0)
            deque(map(dict.update, self._tables, self._originals), maxlen=0)
            return
        for module in self._modules:
            original = vars(module).get(TABLE)
            if original is not None and type(original) in (dict, OrderedDict):
                table = _WatchedTable(original)
                table.original = original
                table.watches = [self]
                vars(module)[TABLE] = table
                self._tables.append(table)
                self._originals.append(original)
            elif isinstance(original, _WatchedTable):
                original.watches.append(self)

    def stop(self) -> None:
        """Gives the modules their own tables back, unless another optimizer's watch needs them."""
        if not self._is_on:
            return
        self._is_on = False
        if self._swap(self._tables, self._originals):
            return
        for module in self._modules:
            table = vars(module).get(TABLE)
            if isinstance(table, _WatchedTable) and self in table.watches:
                table.watches.remove(self)
                if not table.watches:
                    vars(module)[TABLE] = table.original


def has_compiled() -> bool:
    """Returns whether `torch.compile` has compiled anything in this process."""
    counters = getattr(sys.modules.get(f"{COMPILER}.utils"), "counters", {})
    return bool(counters.get("stats") or counters.get("frames"))
