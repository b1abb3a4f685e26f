"""Python imports this at the start of each program that a test starts, for it lies in PYTHONPATH.

Torch imports its compiler with any optimizer, which is half of such a program's start, to mark what
it must not compile. Here that waits until a program compiles something. Another fifth of the start
is the garbage collector, which walks all that was imported, again and again and at the end.
"""

from __future__ import annotations

import atexit
import functools
import gc
import sys
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any

DECORATORS = {
    "torch._compile": "_disable_dynamo",
    "torch.optim.optimizer": "_use_grad_for_differentiable",
}


class Waiting(MetaPathFinder):
    """Finds the modules whose decorators import the compiler, and has these wait for it."""

    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        if name not in DECORATORS:
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is not None and spec.loader is not None:
            run, decorator = spec.loader.exec_module, DECORATORS[name]

            def exec_module(module: Any) -> None:
                run(module)
                plain = without_gradients if decorator.startswith("_use") else None
                setattr(module, decorator, waiting(getattr(module, decorator), plain))

            spec.loader.exec_module = exec_module  # type: ignore[method-assign]
        return spec


def waiting(decorator: Any, plain: Any) -> Any:
    """Returns the decorator, whose functions do without it until the compiler is there."""

    def decorate(fn: Any = None, *given: Any, **named: Any) -> Any:
        if fn is None:
            return functools.partial(decorate, *given, **named)
        compiled, alone = decorator(fn, *given, **named), plain(fn) if plain else fn

        @functools.wraps(compiled)
        def run(*given: Any, **named: Any) -> Any:
            return (compiled if "torch._dynamo" in sys.modules else alone)(*given, **named)

        return run

    return decorate


def without_gradients(step: Any) -> Any:
    """Returns an optimizer's step as torch takes it, by `defaults["differentiable"]`."""

    def alone(self: Any, *given: Any, **named: Any) -> Any:
        import torch

        with torch.set_grad_enabled(self.defaults["differentiable"]):
            return step(self, *given, **named)

    return alone


sys.meta_path.insert(0, Waiting())
gc.set_threshold(50_000)
atexit.register(gc.freeze)
