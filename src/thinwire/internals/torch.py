"""The private names of torch that thinwire uses."""

from __future__ import annotations

import functools
import sys
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from types import FrameType
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader

from thinwire.internals import Library, reads

TORCH = Library("torch", "2.13.0")
COMPILED = "_orig_mod"
"""The name under which `torch.compile` holds a module."""
WRAPPERS = (f"{COMPILED}.", "_checkpoint_wrapped_module.", "_fsdp_wrapped_module.")
"""What wrappers add to the names of tensors. If one is renamed, the names of a wrapped model no
longer match those of a plain one, and loading or joining raises an error that shows both."""

# Tensors.


def version_of(tensor: Tensor) -> int:
    """Returns a count that grows each time the tensor is changed in place."""
    try:
        return tensor._version
    except AttributeError as error:
        raise TORCH.error("Tensor._version", "notice when a program changes weights") from error


def copy_each(to: Sequence[Tensor], given: Sequence[Tensor]) -> None:
    """Copies each tensor to its place; on a CUDA device in a few launches."""
    _for_each("copy_", to, given)


def subtract_each(minuends: Sequence[Tensor], given: Sequence[Tensor]) -> None:
    """Subtracts each tensor from its counterpart, in place."""
    _for_each("sub_", minuends, given)


def zero_each(tensors: Sequence[Tensor]) -> None:
    """Fills each tensor with zeros."""
    _for_each("zero_", tensors)


def _for_each(method: str, *lists: Sequence[Tensor]) -> None:
    if (together := getattr(torch, f"_foreach_{method}", None)) is not None:
        # One call for each combination of dtypes. Up to torch 2.10 the CUDA kernel takes all
        # tensors for the first one's dtype, and writes garbage; later it takes a launch a tensor.
        alike = defaultdict(list)
        for row in zip(*lists, strict=True):
            alike[tuple(t.dtype for t in row)].append(row)
        for rows in alike.values():
            together(*map(list, zip(*rows, strict=True)))
        return
    TORCH.warn(f"_foreach_{method}", "rounds on a GPU take one launch a tensor, which is slower")
    for first, *others in zip(*lists, strict=True):
        getattr(first, method)(*others)


def module_of_dtensor() -> Any:
    """Returns torch's module with DTensor, or None if the program has not imported it."""
    # Importing it takes a second. Before torch 2.5 it has the second of these names.
    modules = map(sys.modules.get, ("torch.distributed.tensor", "torch.distributed._tensor"))
    return next((module for module in modules if hasattr(module, "DTensor")), None)


def local_shape_and_offset(shape: Sequence[int], mesh: Any, placements: Sequence[Any]) -> Any:
    """Returns the shape of this rank's part of a DTensor, and its offset in the whole."""
    name, purpose = f"{module_of_dtensor().__name__}._utils", "train a sharded model"
    try:
        utils = import_module(name)
    except ModuleNotFoundError as error:
        raise TORCH.error(name, purpose) from error
    compute = TORCH.need(utils, "compute_local_shape_and_global_offset", purpose)
    return compute(shape, mesh, placements)


# Modules.


def own_parameters(module: nn.Module) -> dict[str, nn.Parameter | None]:
    """Returns the parameters of a module itself; none if it is still being constructed."""
    if "_parameters" not in vars(module):
        TORCH.need(nn.Module(), "_parameters", "list a module's parameters")
    held: dict[str, nn.Parameter | None] = getattr(module, "_parameters", {})
    return held


def own_buffers(module: nn.Module) -> dict[str, Tensor | None]:
    """Returns the buffers of a module itself, also tied ones and those that are None."""
    held: dict[str, Tensor | None] = TORCH.need(module, "_buffers", "list a module's buffers")
    return held


def saved_buffers(module: nn.Module) -> dict[str, Tensor]:
    """Returns the buffers of a module itself that its `state_dict` holds."""
    unsaved = TORCH.need(module, "_non_persistent_buffers_set", "tell which buffers to save")
    held = own_buffers(module).items()
    return {name: buffer for name, buffer in held if buffer is not None and name not in unsaved}


def own_modules(module: nn.Module) -> dict[str, nn.Module | None]:
    """Returns the children of a module by name, also tied ones and those that are None."""
    held: dict[str, nn.Module | None] = TORCH.need(module, "_modules", "list a module's children")
    return held


def hook_state_dict(
    module: nn.Module, after_save: Callable[..., Any], before_load: Callable[..., Any]
) -> None:
    """Registers hooks for a module's `state_dict` and `load_state_dict`; both get the module."""
    purpose = "make state_dict() return the agreed model"
    TORCH.need(module, "_register_state_dict_hook", purpose)(after_save)
    TORCH.need(module, "_register_load_state_dict_pre_hook", purpose)(before_load, with_module=True)


def ignored_by_ddp(module: nn.Module) -> Sequence[str]:
    """Returns the names of the tensors that a program has told DDP to leave alone."""
    name = "_ddp_params_and_buffers_to_ignore"
    if not reads(nn.parallel.DistributedDataParallel, name):
        TORCH.warn(name, "all ranks start from rank 0's tensors, also those that DDP would ignore")
    return getattr(module, name, ())


# Optimizers, the compiler and data loaders.


def set_handles_scaling(optimizer: torch.optim.Optimizer, handles: bool) -> bool:
    """Tells a `GradScaler` whether to call every step, and leave the unscaling to the optimizer.

    Returns:
        The previous setting.
    """
    name = "_step_supports_amp_scaling"
    if not reads(torch.amp.GradScaler, name):  # type: ignore[attr-defined, unused-ignore]
        TORCH.warn(name, "a GradScaler may skip a step on one rank alone; train without a scaler")
    before = bool(getattr(optimizer, name, False))
    setattr(optimizer, name, handles)
    return before


COMPILER = "torch._dynamo"
"""The module that torch imports with any optimizer. A program that prevents this starts 2 seconds
sooner, and then can compile nothing."""


def may_compile() -> bool:
    """Returns whether this process may use `torch.compile`; True if that cannot be told."""
    return COMPILER in sys.modules or not _exists(COMPILER)


@functools.cache
def _exists(module: str) -> bool:
    return find_spec(module) is not None


def forget_workers(loader: DataLoader[Any]) -> None:
    """Makes a copy of a loader start its own worker processes."""
    if loader.persistent_workers:
        TORCH.need(loader, "_iterator", "resume a loader that has persistent_workers=True")
    vars(loader)["_iterator"] = None


# Process groups.


def default_store() -> Any:
    """Returns the store of the default process group."""
    return TORCH.need(dist.distributed_c10d, "_get_default_store", "reach the ranks' store")()


def is_known(group: Any) -> bool:
    """Returns whether torch knows the group, so that its ranks share a store."""
    return group in _groups()


def store_of(group: Any) -> Any:
    """Returns the store of a process group that torch knows."""
    return _groups()[group][1]


def _groups() -> Any:
    purpose = "find the store of a process group"
    return TORCH.need(TORCH.need(dist.distributed_c10d, "_world", purpose), "pg_map", purpose)


def gloo_options(group: Any) -> Any:
    """Returns the options of a Gloo group: its timeout and its network device."""
    purpose = "make its own process group"
    backend = TORCH.need(group, "_get_backend", purpose)(torch.device("cpu"))
    return TORCH.need(backend, "options", purpose)


def collectives() -> int:
    """Returns how often the default process group has been used; 0 if it does not count that."""
    name, world = "_get_sequence_number_for_group", dist.group.WORLD
    if world is not None and not hasattr(world, name):
        TORCH.warn(f"ProcessGroup.{name}", "thinwire cannot warn of local steps that communicate")
    with suppress(RuntimeError):
        return int(getattr(world, name, int)())
    return 0


def loading_checkpoint(caller: FrameType) -> tuple[Any, str] | None:
    """Returns the reader and the key with which `torch.distributed.checkpoint` is loading.

    Args:
        caller: the frame that has called `state_dict`.

    Returns:
        None if the caller is not the loader.
    """
    if caller.f_globals.get("__name__") != "torch.distributed.checkpoint.state_dict_loader":
        return None
    names = caller.f_locals
    if missing := [name for name in ("storage_reader", "key") if name not in names]:
        TORCH.warn(
            f"variable {missing[0]} in torch.distributed.checkpoint.load",
            "PerRank cannot check that the checkpoint was saved by as many ranks",
        )
        return None
    return names["storage_reader"], str(names["key"])
