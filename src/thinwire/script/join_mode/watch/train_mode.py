"""Detects a script's call of `train()` after an evaluation.

In a script that samples its batches without a loader, that is the first sign of the evaluation's
end. But trainers call it in every step, and it runs once for each module. So the patch is in place
only around evaluations.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from thinwire.base.private_apis.torch import never_compiled

QUIET_STEPS = 4
"""How many steps the patch stays, since changing a class clears Python's caches for it."""


class TrainModeWatch:
    """Calls `notify` with each module leaving eval mode, from `start` until training resumes."""

    def __init__(self, notify: Callable[[nn.Module], None]) -> None:
        self._notify = never_compiled(notify)
        self._patch: Any = None
        self._original: Any = None
        self._steps = 0

    def start(self) -> None:
        """Patches `nn.Module.train`, unless it is already patched."""
        self._steps = 0
        if self._patch is not None:
            return
        original = self._original = nn.Module.train

        @functools.wraps(original)
        def train(module: nn.Module, mode: bool = True) -> Any:
            if mode and not module.training and not torch.compiler.is_compiling():
                self._notify(module)
            return original(module, mode)

        self._patch = train
        nn.Module.train = self._patch  # type: ignore[method-assign]

    def stepped(self) -> None:
        """Counts a step, and removes the patch after `QUIET_STEPS` steps.

        The patch stays if another library has patched `nn.Module.train` on top of it.
        """
        self._steps += 1
        if self._steps >= QUIET_STEPS and nn.Module.train is self._patch:
            nn.Module.train = self._original  # type: ignore[method-assign]
            self._patch = None
