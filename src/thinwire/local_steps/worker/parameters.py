"""Which tensors of a model the rounds move, and how workers describe them to each other."""

from __future__ import annotations

import sys
from collections.abc import Container, Iterable, Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from thinwire.base import piecewise
from thinwire.base.flat import unwrapped_name
from thinwire.base.heap import objects_of
from thinwire.base.private_apis.torch import COMPILED, is_sharded, own_modules
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.site import Named, Site, local, real_shape

Given = nn.Module | Iterable[Tensor] | Iterable[tuple[str, Tensor]]


class Part(nn.Module):
    """The tensors of some modules that one optimizer's rounds share, as DDP would share them.

    What else the optimizer steps belongs to this rank alone.

    Args:
        modules: the modules.
        ignored: identities of their tensors that belong to this rank alone, too.
        inner: the optimizer.
        first: whether it also has the modules' buffers, and the frozen weights that it does not
            hold; with several optimizers, one has.
    """

    def __init__(
        self,
        modules: Sequence[nn.Module],
        ignored: Container[int],
        inner: torch.optim.Optimizer,
        first: bool,
    ) -> None:
        super().__init__()
        self.module = modules[0] if len(modules) == 1 else nn.ModuleList(modules)
        self.wrapped = tuple(modules)
        self._ignored, self.inner, self._first = ignored, inner, first

    def named_modules(self, *args: Any, **kwargs: Any) -> Any:
        """Yields the modules, so that tensors have the names of the model that a hub knows."""
        return self.module.named_modules(*args, **kwargs)

    def named_parameters(self, *args: Any, **kwargs: Any) -> Iterator[tuple[str, nn.Parameter]]:
        """Yields the parameters of this part."""
        held = {id(p) for group in self.inner.param_groups for p in group["params"]}
        for name, p in super().named_parameters(*args, **kwargs):
            ours = id(p) in held or (self._first and not p.requires_grad)
            if ours and id(p) not in self._ignored:
                yield name, p

    def named_buffers(self, *args: Any, **kwargs: Any) -> Iterator[tuple[str, Tensor]]:
        """Yields the buffers of this part."""
        named = super().named_buffers(*args, **kwargs) if self._first else ()
        yield from ((name, b) for name, b in named if id(b) not in self._ignored)


def unwrapped_module(module: nn.Module) -> nn.Module:
    """Returns the module inside DDP, `torch.compile` and a `Part`; of several the first."""
    while True:
        inside = dict(own_modules(module).items()).get(COMPILED)
        if isinstance(module, Part):
            inside = module.wrapped[0]
        elif isinstance(module, nn.parallel.DistributedDataParallel):
            inside = module.module
        if inside is None:
            return module
        module = inside


def tensors_of(given: Given) -> Named:
    """Returns all named tensors, each once; for a module also its buffers.

    Args:
        given: a module, parameters, or (name, parameter) pairs.
    """
    if isinstance(given, nn.Module):
        return [*given.named_parameters(), *given.named_buffers()]
    named: dict[int, tuple[str, Tensor]] = {}
    for number, item in enumerate(given):
        name, p = item if isinstance(item, tuple) else (f"param{number}", item)
        if not isinstance(p, Tensor):
            raise ConfigError(f"LocalSGD takes a module or its parameters, not {p!r}")
        named.setdefault(id(p), (name, p))
    return list(named.values())


def named_parameters(given: Given) -> Named:
    """Returns the named parameters that take part: those that require a gradient."""
    own = given.named_parameters() if isinstance(given, nn.Module) else given
    return [(name, p) for name, p in tensors_of(own) if p.requires_grad]


def trained_parameters(
    given: Given, inner: torch.optim.Optimizer, also: Container[int] = ()
) -> Named:
    """Returns the named parameters that the inner optimizer steps now, in the order of the model.

    Args:
        given: what `LocalSGD` was given.
        inner: its groups may have gained parameters since, and layers may have been frozen.
        also: identities of its parameters that count although they are frozen now.
    """
    held = (p for group in inner.param_groups for p in group["params"])
    groups = [p for p in held if p.requires_grad or id(p) in also]
    stepped = {id(p) for p in groups}
    named = [(name, p) for name, p in tensors_of(given) if id(p) in stepped]
    known = {id(p) for _, p in named}
    added = [] if isinstance(given, Part) else [p for p in groups if id(p) not in known]
    return [*named, *((f"added{number}", p) for number, p in enumerate(added))]


def convolutions_in(given: Given, named: Named) -> frozenset[int]:
    """Returns the numbers of those of these tensors that belong to a layer with a kernel."""
    modules = given.modules() if isinstance(given, nn.Module) else ()
    held = {id(p) for m in modules if hasattr(m, "kernel_size") for p in m.parameters()}
    return frozenset(t for t, (_, p) in enumerate(named) if id(p) in held)


def gathers_weights(given: Given) -> list[Any]:
    """Returns the FSDP2 modules that may still hold whole weights, gathered by all-gather.

    They hold them after an evaluation, since no backward pass followed. Until `reshard()` is called
    on each, their parameters are not shards.
    """
    fsdp = sys.modules.get("torch.distributed.fsdp")
    kind = getattr(fsdp, "FSDPModule", None)
    # Without a process group nothing is sharded, and to look through all objects takes a while.
    if kind is None or not dist.is_initialized():
        return []
    if isinstance(given, nn.Module):
        return [module for module in given.modules() if isinstance(module, kind)]
    # From parameters alone one cannot tell which modules hold them; to gather again costs little.
    return objects_of(kind, made_after=kind)


def named_frozen(given: Given, buffers: bool) -> Named:
    """Returns the tensors that no round moves: frozen parameters and, if asked, a module's buffers.

    Tensors of special classes, as quantized weights often are, are left out: only their class knows
    how to read their bytes.
    """
    frozen = [(name, t) for name, t in tensors_of(given) if not t.requires_grad]
    frozen = [(name, t) for name, t in frozen if is_sharded(t) or _is_plain(t)]
    return [(name, t) for name, t in frozen if buffers or isinstance(t, nn.Parameter)]


def check_same(named: Named, inner: torch.optim.Optimizer, part: bool = False) -> None:
    """Raises a ConfigError unless the inner optimizer steps exactly these parameters.

    Args:
        named: the parameters.
        inner: the optimizer.
        part: whether they are a `Part`, beside which it may step others.
    """
    given = {id(p) for _, p in named}
    stepped = {id(p) for g in inner.param_groups for p in g["params"] if p.requires_grad}
    missing = [name for name, p in named if id(p) not in stepped]
    if missing and any(is_sharded(p) for _, p in named) and stepped - given:
        raise ConfigError(
            f"the inner optimizer steps whole tensors instead of {', '.join(missing[:5])}: it was "
            "made while FSDP2 modules held whole weights, as after an evaluation. Call reshard() "
            "of each such module, then make the optimizer"
        )
    if missing:
        raise ConfigError(
            f"the inner optimizer does not step {', '.join(missing[:5])}: give it the same "
            "parameters as LocalSGD, or freeze those with requires_grad_(False). If another "
            "optimizer steps them, give each optimizer a LocalSGD with its own parameters"
        )
    if stepped - given and not part:
        raise ConfigError(
            f"the inner optimizer steps {len(stepped - given)} tensors that LocalSGD was not "
            "given: they would become different on each rank; give both the same parameters. If "
            "each rank is to have its own, give these an optimizer of their own"
        )
    if not named:
        raise ConfigError(
            "LocalSGD averages floating-point parameters, but got none that requires a gradient: "
            "call requires_grad_(True) on those that will train, before LocalSGD is made"
        )
    bad = [f"{name} ({p.dtype})" for name, p in named if not local(p).is_floating_point()]
    if bad:
        raise ConfigError(f"LocalSGD averages floating-point parameters, but got {', '.join(bad)}")


def check_model(named: Named) -> None:
    """Raises a ConfigError unless training can start from this model: finite, floating-point."""
    if not sum(t.numel() for _, t in named):
        raise ConfigError("the model has no parameters that require a gradient")
    for name, t in named:
        if not t.is_floating_point():
            raise ConfigError(f"{name!r} of the model is {t.dtype}; give floating-point parameters")
    check_finite(named)


def check_finite(named: Named) -> None:
    """Raises a ConfigError if a parameter holds a NaN, an infinity, or no values at all."""
    for name, t in named:
        held = local(t)
        if type(held) in (Tensor, nn.Parameter) and held.is_meta:
            raise ConfigError(
                f"{name!r} of the model is on the meta device and holds no values yet: call "
                "model.to_empty(device=...) and load or initialise its weights first"
            )
        if not piecewise.is_finite(held):
            raise ConfigError(f"{name!r} of the model holds a NaN or an infinity")


def unwrapped(described: list[list[str]]) -> list[list[str]]:
    """Returns descriptions of tensors with the names they have in the unwrapped model.

    `torch.compile`, activation checkpointing and `DistributedDataParallel` put prefixes before the
    names of the tensors they wrap.

    Example:
        >>> unwrapped([["_orig_mod.weight", "(3,)"], ["module.bias", "(1,)"]])
        [['weight', '(3,)'], ['bias', '(1,)']]
    """
    return [[unwrapped_name(name), *rest] for name, *rest in described]


def described(named: Named, part: str, site: Site | None = None) -> list[list[str]]:
    """Returns name, shape, dtype and part of each tensor, in the form that ranks compare.

    Args:
        named: the tensors.
        part: the part of the model: "parameter", "buffer" or "frozen".
        site: if it has several ranks, adds which entries this rank exchanges.
    """
    shape = real_shape if part == "parameter" else lambda t: tuple(t.shape)
    info = [[n, str(shape(t)), str(t.dtype).removeprefix("torch."), part] for n, t in named]
    if site is None or site.size == 1:
        return info
    parts = [site.part(t) for _, t in named]
    kinds = {True: "entries", False: "cells"}
    return [[*i, f"{kinds[p.by_rows]} {p.low}:{p.high}"] for i, p in zip(info, parts, strict=True)]


def summed(frozen: Named) -> list[list[str]]:
    """Returns `described` for each tensor that no round moves, with its checksum."""
    parts = ["frozen" if isinstance(t, nn.Parameter) else "buffer" for _, t in frozen]
    return [
        [*described([named], part)[0], f"{piecewise.checksum(local(named[1])):08x}"]
        for named, part in zip(frozen, parts, strict=True)
    ]


def _is_plain(t: Tensor) -> bool:
    plain = type(t) in (Tensor, nn.Parameter)
    return plain and t.layout == torch.strided and not t.is_quantized and not t.is_meta
