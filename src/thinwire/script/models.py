"""Finds the model that an optimizer trains, when the script has not passed it to thinwire."""

from __future__ import annotations

import sys

import torch
from torch import nn

from thinwire.base.heap import Wrapper, modules_on_heap
from thinwire.base.private_apis.torch import is_sharded, own_modules, own_parameters
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.held import params_of
from thinwire.local_steps.worker.parameters import Part, gathers_weights
from thinwire.local_steps.worker.whole import Mirror

FSDP1_ERROR = (
    "FullyShardedDataParallel (FSDP1) flattens its weights, so machines cannot exchange them. Use "
    "FSDP2: `fully_shard`, or `fsdp_version: 2` in Accelerate and the Trainer"
)


class LooseParameters(nn.ParameterList):
    """The parameters of an optimizer that belong to no module."""


class FlatWeights(ConfigError):
    """Raised when an optimizer trains a model under FSDP1."""


def trained_models(optimizer: torch.optim.Optimizer) -> list[nn.Module]:
    """Returns the outermost modules that hold an optimizer's parameters, in parameter order.

    If DDP wraps some of the parameters, only those count, as they do for DDP itself.

    Raises:
        ConfigError: the model is sharded in a way that rounds do not support.
    """
    params = params_of(optimizer)
    if any(map(is_sharded, params)):
        for module in gathers_weights(params):
            # After an evaluation the module holds unsharded weights in place of the optimizer's
            # shards. A step with a closure, as in Lightning, begins before the next forward pass.
            module.reshard()
    modules = modules_of_script(params[0])
    indices = {id(p): index for index, p in enumerate(params)}

    def trained_indices(module: nn.Module) -> set[int]:
        """Returns the indices in `params` of the module's parameters that train."""
        module_params = (
            p for m in module.modules() for p in own_parameters(m).values() if p is not None
        )
        return {
            indices[id(p)]
            for p in module_params
            if id(p) in indices and (p.requires_grad or p.grad is not None)
        }

    fsdp1 = getattr(sys.modules.get("torch.distributed.fsdp"), "FullyShardedDataParallel", ())
    if any(isinstance(m, fsdp1) and trained_indices(m) for m in modules):
        raise FlatWeights(FSDP1_ERROR)
    wrappers: list[nn.Module] = [
        m for m in modules if isinstance(m, Wrapper) and trained_indices(m)
    ]
    candidates = wrappers if wrappers else outermost(modules)
    roots = [(trained_indices(m), m) for m in candidates]
    # Cover the parameters greedily, starting with the module that holds the most.
    by_first_index: dict[int, nn.Module] = {}
    covered: set[int] = set()
    for root_indices, root in sorted(
        roots, key=lambda pair: (-len(pair[0]), type(pair[1]).__name__)
    ):
        uncovered = root_indices - covered
        if uncovered:
            by_first_index[min(uncovered)] = root
            covered |= root_indices
    models = [by_first_index[index] for index in sorted(by_first_index)]
    if wrappers or not models:
        return models
    loose = [
        p
        for index, p in enumerate(params)
        if index not in covered and isinstance(p, nn.Parameter) and p.requires_grad
    ]
    return [*models, LooseParameters(loose)] if loose else models


def modules_of_script(made_after: object) -> list[nn.Module]:
    """Returns all modules of the script; `made_after` is as for `objects_of`."""
    # Search the heap, since forward hooks would miss models: compiled code hides its calls, and
    # Lightning never calls the root module.
    modules = [m for m in modules_on_heap(made_after) if _is_initialized(m)]
    # Leave out the containers that thinwire has created itself.
    internal_lists = {id(m.module) for m in modules if isinstance(m, Part) and len(m.wrapped) > 1}
    internal_types = (Part, Mirror, LooseParameters)
    return [m for m in modules if not (isinstance(m, internal_types) or id(m) in internal_lists)]


def outermost(modules: list[nn.Module]) -> list[nn.Module]:
    """Returns the modules that are not a submodule of any other module in the list."""
    child_ids = {id(child) for m in modules for child in own_modules(m).values()}
    return [m for m in modules if id(m) not in child_ids]


def _is_initialized(module: nn.Module) -> bool:
    """Returns False for a module whose constructor failed before it called `nn.Module`'s."""
    try:
        return own_modules(module) is not None
    except (ConfigError, RecursionError):
        return False


def is_container(optimizer: torch.optim.Optimizer) -> bool:
    """Returns whether an optimizer delegates all parameters to a list of others, as in torchtitan.

    The inner optimizers have the learning rates and the optimizer state, which rounds need.
    """
    lists = (value for value in vars(optimizer).values() if isinstance(value, list | tuple))
    inner = [item for items in lists for item in items if isinstance(item, torch.optim.Optimizer)]
    inner_ids = {id(p) for child in inner if child is not optimizer for p in params_of(child)}
    return bool(inner_ids) and inner_ids.issuperset(map(id, params_of(optimizer)))
