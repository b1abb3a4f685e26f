"""Checks of a Lightning module's optimizers before a fit begins."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from thinwire.errors import ConfigError


def check_apart(module: Any, optimizers: list[Any]) -> None:
    """Raises a ConfigError if two optimizers train the same parameter."""
    names = {id(p): name for name, p in module.named_parameters()}
    held: set[int] = set()
    for number, optimizer in enumerate(optimizers):
        ours = {id(p) for p in params_of(optimizer)}
        if both := ours & held:
            raise ConfigError(
                f"optimizer {number} also trains {names.get(min(both), 'a parameter')!r}, as one "
                "before it does: each has rounds of its own, and they would undo each other's. "
                "Give each parameter to one optimizer"
            )
        held |= ours


def check_one_optimizer(optimizers: list[Any], group: object) -> None:
    """Raises a ConfigError if several optimizers would share a bucket, a quorum or a hub."""
    if len(optimizers) > 1:
        raise ConfigError(
            f"the module has {len(optimizers)} optimizers, each with rounds of its own, but "
            f"{group!r} serves one. Use one optimizer with several parameter groups, or a process "
            "group"
        )


def params_of(optimizer: Any) -> list[Tensor]:
    """Returns the parameters of an optimizer."""
    return [p for group in optimizer.param_groups for p in group["params"]]
