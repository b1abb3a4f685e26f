"""The private names of Accelerate that thinwire uses: prepared objects and offloaded weights."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from thinwire.base.private_apis import Library

ACCELERATE = Library("accelerate", "1.16.0")


def optimizers(accelerator: Any) -> list[Any]:
    """Returns the optimizers that the Accelerator has prepared."""
    return _list(accelerator, "_optimizers", "find the Accelerator of an optimizer")


def loaders(accelerator: Any) -> list[Any]:
    """Returns the data loaders that the Accelerator has prepared."""
    return _list(accelerator, "_dataloaders", "check that each worker reads its own data")


def schedulers(accelerator: Any) -> list[Any]:
    """Returns the schedulers that the Accelerator has prepared."""
    return _list(accelerator, "_schedulers", "keep the learning rate at the run's position")


def registered_objects(accelerator: Any) -> list[Any]:
    """Returns the Accelerator's list (not a copy) of the objects registered for checkpointing."""
    return _list(accelerator, "_custom_objects", "save each rank's state in save_state")


def check_lists(accelerator: Any) -> None:
    """Raises a ConfigError if a private list is missing, before training instead of at a save."""
    for held in (optimizers, loaders, schedulers, registered_objects):
        held(accelerator)


def offloaded(model: Any) -> Iterator[tuple[Any, Callable[[], Any]]]:
    """Yields each parameter offloaded to the meta device, with a function that loads it."""
    for module in model.modules():
        outer = vars(module).get("_hf_hook")
        for hook in getattr(outer, "hooks", (outer,)):
            if (weights := getattr(hook, "weights_map", None)) is not None:
                for name, p in module.named_parameters(recurse=hook.place_submodules):
                    if p.is_meta:
                        yield p, partial(weights.__getitem__, name)


def _list(accelerator: Any, name: str, purpose: str) -> list[Any]:
    held: list[Any] = ACCELERATE.need(accelerator, name, purpose)
    return held
