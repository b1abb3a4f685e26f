"""Patches DeepSpeed, in join mode."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any

from torch.utils.data import DataLoader

from thinwire.base.private_apis.deepspeed import (
    GATHER_STATE,
    MAKE_OPTIMIZER,
    MODEL_STEP,
    around,
    watch_gathering,
)

METHOD_WRAPPERS = {
    MAKE_OPTIMIZER: "make_optimizer",
    MODEL_STEP: "take_step",
    GATHER_STATE: "gather_state",
    "save_checkpoint": "save_checkpoint",
    "load_checkpoint": "load_checkpoint",
}
"""For each patched method of `DeepSpeedEngine`, the function in engine.py that wraps it."""


def install(module: Any) -> None:
    """Patches the classes of `deepspeed.runtime.engine`."""
    for method, wrapper_name in METHOD_WRAPPERS.items():
        around(module.DeepSpeedEngine, method, partial(_call_wrapper, wrapper_name))
    around(module.DeepSpeedDataLoader, "__len__", _sharded_length)
    watch_gathering(import_module("deepspeed.runtime.zero").GatheredParameters)


def _call_wrapper(wrapper_name: str, engine: Any, original: Callable[[], Any]) -> Any:
    from thinwire.script.libraries.deepspeed import engine as wrappers

    return getattr(wrappers, wrapper_name)(engine, original)


def _sharded_length(loader: Any, original: Callable[[], int]) -> int:
    """Returns the length of the `DataLoader` that DeepSpeed creates per epoch, which is sharded."""
    if loader.curriculum_learning_enabled:
        return original()
    options = {"sampler": loader.data_sampler, "drop_last": loader.dataloader_drop_last}
    return len(DataLoader(loader.dataset, loader.batch_size, **options))
