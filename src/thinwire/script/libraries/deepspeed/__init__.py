"""The patches of DeepSpeed, under `--join`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any

from torch.utils.data import DataLoader

from thinwire.internals.deepspeed import (
    GATHER_STATE,
    MAKE_OPTIMIZER,
    MODEL_STEP,
    around,
    watch_gathering,
)

METHODS = {
    MAKE_OPTIMIZER: "make_optimizer",
    MODEL_STEP: "take_step",
    GATHER_STATE: "gather_state",
    "save_checkpoint": "save_checkpoint",
    "load_checkpoint": "load_checkpoint",
}
"""Methods of an engine, and the function of engine.py that runs each."""


def install(module: Any) -> None:
    """Patches the classes of `deepspeed.runtime.engine`."""
    for method, function in METHODS.items():
        around(module.DeepSpeedEngine, method, partial(_in_rounds, function))
    around(module.DeepSpeedDataLoader, "__len__", _length)
    watch_gathering(import_module("deepspeed.runtime.zero").GatheredParameters)


def _in_rounds(function: str, engine: Any, call: Callable[[], Any]) -> Any:
    from thinwire.script.libraries.deepspeed import engine as in_engine

    return getattr(in_engine, function)(engine, call)


def _length(loader: Any, whole: Callable[[], int]) -> int:
    """Returns the length of the `DataLoader` that DeepSpeed makes for an epoch; it is divided."""
    if loader.curriculum_learning_enabled:
        return whole()
    given = {"sampler": loader.data_sampler, "drop_last": loader.dataloader_drop_last}
    return len(DataLoader(loader.dataset, loader.batch_size, **given))
