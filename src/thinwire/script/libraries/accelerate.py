"""Patches Accelerate, in join mode."""

from __future__ import annotations

from functools import partial
from importlib import import_module
from typing import Any

from torch.utils.data import DataLoader

from thinwire.script.libraries.torch import (
    Call,
    after_init,
    joined_world,
    machine_data,
    patch,
)


def install(module: Any) -> None:
    """Records how each loader that an `Accelerator` prepares distributes batches to the ranks."""

    # Sharding depends on this: if the first rank reads for all, it takes several batches in a step.
    @patch(module.Accelerator, "prepare_data_loader")
    def prepare_data_loader(prepare: Call, accelerator: Any, *args: Any, **kwargs: Any) -> Any:
        loader = prepare(accelerator, *args, **kwargs)
        if isinstance(loader, DataLoader):
            role = machine_data().roles.of(getattr(loader, "base_dataloader", loader))
            if accelerator.split_batches:
                role.set_prepared("split")
            else:
                is_dispatched = type(loader).__name__ == "DataLoaderDispatcher"
                role.set_prepared("dispatched" if is_dispatched else None)
        return loader

    _split_windows(module.Accelerator)


def _split_windows(cls: Any) -> None:
    """Patches the `Accelerator` class `cls`, so that machines can split accumulation windows.

    A window is the sequence of micro-batches of one optimizer step. If the run does not split its
    steps, the loop is only observed.
    """
    from thinwire.script.libraries.windows.accelerate import LoopWindows

    def script_steps() -> int:  # The world is created only when it is needed.
        return joined_world().optimizer_registry.script_steps()

    data = machine_data()
    windows = LoopWindows(data, script_steps)
    after_init(cls, windows.follow)
    # A run with sharded data needs this for its advice.
    data.loops.follow_accelerate(windows)
    if not data.division.wants_split:
        return
    loaders = import_module("accelerate.data_loader")
    for loader_class in (loaders.DataLoaderShard, loaders.DataLoaderDispatcher):
        patch(loader_class, "__iter__")(
            lambda batches, loader: windows.batches(loader, batches(loader))
        )

    @patch(cls, "accumulate")
    def accumulate(original: Call, accelerator: Any, *models: Any) -> Any:
        windows.accumulate_begins(accelerator)
        return original(accelerator, *models)

    @patch(cls, "backward")
    def backward(original: Call, accelerator: Any, loss: Any, **kwargs: Any) -> Any:
        return windows.backward(partial(original, accelerator), loss, **kwargs)
