"""Finds the forward hooks that would show a part of a batch to the script.

A hook that only computes on its arguments is a part of the model, and check.py tests it as such.
Any other may record what it sees, also in the check's own passes, so its call stays whole.
"""

from __future__ import annotations

import dis
import inspect
from collections.abc import Hashable, Iterator
from types import ModuleType
from weakref import WeakKeyDictionary

from torch import nn
from torch.utils.hooks import RemovableHandle

from thinwire.base.private_apis.module_calls import Call, forward_hooks

LIBRARIES = ("torch", "thinwire", "accelerate", "peft", "transformers", "lightning")
PURE_MODULES = ("torch", "math")
WRITES = ("STORE_GLOBAL", "STORE_DEREF", "IMPORT_NAME")


def hooks_in(module: nn.Module) -> Iterator[Call]:
    """Yields the forward hooks of a module and of its submodules."""
    return (hook for each in module.modules() for hook in forward_hooks(each))


def _is_of_library(hook: Call) -> bool:
    return getattr(hook, "__module__", "torch").partition(".")[0] in LIBRARIES


def is_harmless(hook: Call) -> bool:
    """Returns whether a hook is a library's, or can reach nothing but torch and its arguments."""
    if _is_of_library(hook):
        return True
    if not inspect.isfunction(hook) or any(map(inspect.iscode, hook.__code__.co_consts)):
        return False
    if any(instruction.opname in WRITES for instruction in dis.get_instructions(hook)):
        return False
    variables = inspect.getclosurevars(hook)
    values = [
        *variables.nonlocals.values(),
        *variables.globals.values(),
        *(hook.__defaults__ or ()),
    ]
    return "print" not in variables.builtins and all(map(_keeps_nothing, values))


def _keeps_nothing(value: object) -> bool:
    if isinstance(value, ModuleType):
        return value.__name__.partition(".")[0] in PURE_MODULES
    return isinstance(value, int | float | str | nn.Parameter | None)


class UserHooks:
    """Notices when a script adds a hook to a model, which then needs another check."""

    def __init__(self) -> None:
        self._last_handle = -1
        self._ids: WeakKeyDictionary[nn.Module, tuple[object, ...]] = WeakKeyDictionary()

    def ids_in(self, module: nn.Module) -> Hashable:
        """Returns a value that changes with the script's own hooks in a module."""
        # No hook is added without a handle, but a removal leaves no such trace.
        if self._last_handle != RemovableHandle.next_id:
            self._last_handle = RemovableHandle.next_id
            self._ids.clear()
        if self._ids.get(module, True):
            hooks = (hook for hook in hooks_in(module) if not _is_of_library(hook))
            self._ids[module] = tuple(getattr(hook, "__code__", type(hook)) for hook in hooks)
        return self._ids[module]
