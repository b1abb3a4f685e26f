"""Splits the windows of a script's own loop around `accelerator.accumulate`.

The body of that loop cannot be skipped. So the loader yields only this machine's micro-batches, and
the accelerator counts the other micro-batches without running them. The loader keeps the length
that it has on a single machine.
"""

from __future__ import annotations

import ast
import inspect
import linecache
import re
from collections.abc import Callable, Generator, Iterator
from functools import cache
from itertools import islice
from typing import Any
from weakref import ref

import torch
from torch import Tensor

from thinwire.base.private_apis.python import loop_calls
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.split.policy import Loop
from thinwire.script.join_mode.watch.roles import LoaderRole, stack_of_script
from thinwire.script.libraries.windows.window import Window, window_cut
from thinwire.script.loops import loops_of_file

ACCUMULATES = re.compile(r"with .*\.accumulate\(")
PRINTS = re.compile(r"(print|[\w.]+\.(print|log|info|set_postfix|set_description|add_scalar))\(")
"""Matches a call of `print`, and of the methods by which Accelerate, logging and tqdm show text."""
COUNTS_MICRO_BATCHES = "the loop uses its own count of the micro-batches"


@cache
def loop_in(file: str, window: int) -> Loop | None:
    """Returns how a file's loop around `accumulate` can be split; None if it has no such loop."""
    if not ACCUMULATES.search("".join(linecache.getlines(file))):
        return None
    loops = [loop for loop in loops_of_file(file) if ACCUMULATES.search(ast.unparse(loop))]
    if not loops:
        return None
    # A loop that counts micro-batches itself must receive all of them.
    if _acts_on_counter(loops[-1]):
        return Loop(why_no_window=COUNTS_MICRO_BATCHES)
    return Loop(window)


def _acts_on_counter(loop: ast.For | ast.While) -> bool:
    """Returns whether a loop may use its count of iterations for anything but printing it."""
    if isinstance(loop, ast.For) and "range(" in ast.unparse(loop.iter):
        return True
    blocks = [loop.body, *(node.body for node in loop.body if isinstance(node, ast.With))]
    statements = (ast.unparse(statement) for block in blocks for statement in block)
    counters = {text.removesuffix(" += 1") for text in statements if text.endswith(" += 1")}
    if isinstance(loop, ast.For) and "enumerate(" in ast.unparse(loop.iter):
        counters.add(ast.unparse(getattr(loop.target, "elts", [loop.target])[0]))
    return _reads(loop, counters)


def _reads(node: ast.AST, counters: set[str]) -> bool:
    if isinstance(node, ast.Name | ast.Attribute | ast.Subscript) and ast.unparse(node) in counters:
        return isinstance(node.ctx, ast.Load)
    if isinstance(node, ast.JoinedStr) or _only_prints(node):
        return False
    return any(_reads(child, counters) for child in ast.iter_child_nodes(node))


def _only_prints(node: ast.AST) -> bool:
    if isinstance(node, ast.If):
        return all(map(_only_prints, [*node.body, *node.orelse]))
    return isinstance(node, ast.Expr) and bool(PRINTS.match(ast.unparse(node)))


class LoopWindows:
    """Splits the windows of all loaders that Accelerate has prepared in this process.

    Args:
        data: the loaders and sampler state of this process.
        steps: returns how many steps the script has taken.
    """

    def __init__(self, data: MachineData, steps: Callable[[], int]) -> None:
        self._data = data
        self._steps = steps
        self._accelerator: Callable[[], Any] = lambda: None
        self._window: Window | None = None
        self._role: LoaderRole | None = None
        # The number of `accumulate` calls: in total, and before the current window.
        self._calls = 0
        self._calls_before = 0

    def follow(self, accelerator: Any) -> None:
        """Tracks the accelerator that the script has created most recently."""
        self._accelerator = ref(accelerator)
        self._window = None

    def loop(self) -> Loop:
        """Returns how the script's training loop can be split."""
        window = getattr(self._accelerator(), "gradient_accumulation_steps", 1)
        if window == 1:
            return Loop()
        if self._accelerator().distributed_type in ("DEEPSPEED", "MEGATRON_LM"):
            return Loop(why_no_window="the engine counts the micro-batches itself")
        loops = (loop_in(file, window) for file, _ in stack_of_script())
        return next(filter(None, loops), Loop())

    def batches(self, loader: Any, source: Iterator[Any]) -> Iterator[Any]:
        """Yields a loader's batches, leaving out other machines' while the script accumulates."""
        data = self._data
        role = data.roles.of(getattr(loader, "base_dataloader", loader))
        if role.declared is not None or data.policy.must_be_exact or self.loop().window == 1:
            yield from source
            if role.trains:  # Accelerate has ended the sweep before the script got its last batch.
                data.splitter.batch_ends()
            return
        find_cut = cache(lambda: window_cut(data, role))
        accumulates = torch.is_grad_enabled() and loop_calls(inspect.currentframe(), "accumulate")
        first_call = self._calls
        role.set_assigned_batches(0)
        for batch in source:
            if accumulates and (cut := find_cut()) is not None:
                window = Window(data, cut, self._steps(), self._filled([batch], loader, source))
                try:
                    accumulates = yield from self._own_batches(window, loader, role)
                finally:
                    if self._window is window:
                        self._window = None
            else:
                calls = self._calls
                yield batch
                accumulates = self._calls == calls + 1 and self._accelerator().sync_gradients
        role.set_assigned_batches(self._calls - first_call)

    def _filled(self, batches: list[Any], loader: Any, source: Iterator[Any]) -> list[Any]:
        """Reads the step's remaining micro-batches into `batches`, up to the end of the epoch."""
        accelerator = self._accelerator()
        size = accelerator.gradient_accumulation_steps
        for _ in range(accelerator.step % size + 1, size):
            if not loader.end_of_dataloader:
                batches.extend(islice(source, 1))
        return batches

    def _own_batches(
        self, window: Window, loader: Any, role: LoaderRole
    ) -> Generator[Any, None, bool]:
        """Yields this machine's micro-batches, and returns whether the script accumulated them.

        If the script does not accumulate them, the other micro-batches are yielded, too.
        """
        # Loaders that are read side by side are split alike, so any one window serves for all.
        self._window = window
        self._role = role
        self._calls_before = first_call = self._calls
        is_last = loader.end_of_dataloader
        batches = [*window.local_batches, *window.other_batches]
        count = len(window.local_batches)
        accumulates = True
        for number, batch in enumerate(batches, 1):
            if number > count:
                break
            loader.end_of_dataloader = is_last and number == count
            yield batch
            if self._calls != first_call + number:
                accumulates = False
                count = len(batches)
                self._window = None
        return accumulates

    def accumulate_begins(self, accelerator: Any) -> None:
        """Makes this machine's last micro-batch the last of the accelerator's window."""
        self._calls += 1
        window = self._window
        number = self._calls - self._calls_before
        if window is None or self._role is None or number > len(window.local_batches):
            self._window = None
            return
        if number == 1:
            window.begin(self._role)
        if number == len(window.local_batches):
            accelerator.step += len(window.other_batches)

    def backward(self, run: Callable[..., Any], loss: Tensor, **kwargs: Any) -> Any:
        """Runs the accelerator's backward pass."""
        if self._window is None:
            return run(loss, **kwargs)
        return self._window.backward(run, loss, **kwargs)
