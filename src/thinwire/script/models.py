"""Finds the model that an optimizer trains, in a script that has shown it to nobody."""

from __future__ import annotations

import sys

import torch
from torch import nn

from thinwire.base.heap import Wrapper, objects_of
from thinwire.errors import ConfigError
from thinwire.internals.torch import own_modules, own_parameters
from thinwire.replica.held import params_of
from thinwire.replica.parameters import Part, gathers_weights
from thinwire.replica.site import is_sharded
from thinwire.replica.whole import Mirror

FSDP1 = (
    "FullyShardedDataParallel (FSDP1) flattens its weights, so machines cannot exchange them. Use "
    "FSDP2: `fully_shard`, or `fsdp_version: 2` in Accelerate and the Trainer"
)


class LooseParameters(nn.ParameterList):
    """The parameters of an optimizer that belong to no module."""


def models_of(optimizer: torch.optim.Optimizer) -> list[nn.Module]:
    """Returns the outermost modules with an optimizer's parameters, in the order of these.

    Where DDP wraps some of them, only those count, as for DDP itself.

    Raises:
        ConfigError: the model is sharded in a way that rounds cannot follow.
    """
    params = params_of(optimizer)
    for module in gathers_weights(params) if any(map(is_sharded, params)) else ():
        # After an evaluation it holds whole weights in place of the optimizer's shards, and a step
        # with a closure, as Lightning's, begins before the next forward pass.
        module.reshard()
    # A forward pass would not do: compiled code hides its calls, and Lightning calls no root.
    modules = [m for m in objects_of(nn.Module, params[0]) if _is_built(m)]
    lists = {id(m.module) for m in modules if isinstance(m, Part) and len(m.wrapped) > 1}
    modules = [
        m for m in modules if not (isinstance(m, Part | Mirror | LooseParameters) or id(m) in lists)
    ]
    inside = {id(child) for m in modules for child in own_modules(m).values()}
    indices = {id(p): index for index, p in enumerate(params)}

    def held(module: nn.Module) -> set[int]:
        own = (p for m in module.modules() for p in own_parameters(m).values() if p is not None)
        return {
            indices[id(p)]
            for p in own
            if id(p) in indices and (p.requires_grad or p.grad is not None)
        }

    fsdp1 = getattr(sys.modules.get("torch.distributed.fsdp"), "FullyShardedDataParallel", ())
    if any(isinstance(m, fsdp1) and held(m) for m in modules):
        raise ConfigError(FSDP1)
    wrappers = [m for m in modules if isinstance(m, Wrapper) and held(m)]
    found, covered = {}, set[int]()
    roots = [(held(m), m) for m in wrappers or modules if wrappers or id(m) not in inside]
    for own, root in sorted(roots, key=lambda pair: (-len(pair[0]), type(pair[1]).__name__)):
        if own - covered:
            found[min(own - covered)], covered = root, covered | own
    models: list[nn.Module] = [found[index] for index in sorted(found)]
    loose = [p for n, p in enumerate(params) if n not in covered and isinstance(p, nn.Parameter)]
    loose = [p for p in loose if p.requires_grad and models and not wrappers]
    return [*models, LooseParameters(loose)] if loose else models


def _is_built(module: nn.Module) -> bool:
    """Returns False for a module whose constructor has failed before it called `nn.Module`'s."""
    try:
        return own_modules(module) is not None
    except (ConfigError, RecursionError):
        return False


def is_container(optimizer: torch.optim.Optimizer) -> bool:
    """Returns whether an optimizer leaves all its parameters to a list of others, as torchtitan's.

    Those have the learning rates and the state, which rounds need.
    """
    lists = (each for each in vars(optimizer).values() if isinstance(each, list | tuple))
    inside = [each for held in lists for each in held if isinstance(each, torch.optim.Optimizer)]
    theirs = {id(p) for each in inside if each is not optimizer for p in params_of(each)}
    return bool(theirs) and theirs.issuperset(map(id, params_of(optimizer)))
