"""The stored form of the DDP hook's state.

    {"format": 2, "rank": 0, "steps": 120, "tensors": {"0.weight": {"residual": bfloat16}, ...}}

A residual is flat. A tensor that is not listed has a residual of zeros. Format 1 has float32
residuals, which are rounded when they are loaded, and beside each an unused entry, "sizes".
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.arguments import whole
from thinwire.errors import ConfigError
from thinwire.sync.gradients.bucket import RESIDUAL_DTYPE

STATE_FORMAT = 2
"""The format of `GradientHookState.state_dict`."""
_DTYPES = MappingProxyType({1: torch.float32, 2: RESIDUAL_DTYPE})
"""The dtype of the residuals in each format."""


class StoredState(NamedTuple):
    """The state of one rank: the number of steps that it has taken, and its residuals by name."""

    steps: int
    residuals: dict[str, Tensor]

    def to_dict(self, rank: int) -> dict[str, Any]:
        """Returns a copy on the CPU, which loads with `weights_only=True`."""
        tensors = {
            name: {"residual": residual.to(host.CPU, copy=True)}
            for name, residual in self.residuals.items()
        }
        return {"format": STATE_FORMAT, "rank": rank, "steps": self.steps, "tensors": tensors}

    @staticmethod
    def from_dict(
        state: Mapping[str, Any], params: Mapping[str, Tensor], rank: int | None
    ) -> StoredState:
        """Returns a copy of a state of any format.

        Args:
            state: what `to_dict` has returned.
            params: the model's parameters.
            rank: the rank that must have saved the state; None to leave out its residuals.

        Raises:
            ConfigError: the state is from another rank or model, or damaged.
        """
        stored_format = state.get("format") if isinstance(state, Mapping) else None
        if stored_format not in tuple(_DTYPES) or not {"rank", "tensors"} <= state.keys():
            raise ConfigError(
                f"GradientHookState: the state has the format {stored_format!r}, or lacks a part; "
                f"load what `state_dict()` has returned, whose format is {STATE_FORMAT}"
            )
        steps = state.get("steps", 0)
        whole("GradientHookState", "the state's steps", steps, 0, 1 << 62)
        if rank is not None and state["rank"] != rank:
            raise ConfigError(
                f"GradientHookState: rank {rank} was given the state of rank {state['rank']}, but "
                "each has its own residual; save a state on every rank, or load with "
                "`residual=False`"
            )
        residuals = {}
        for name, stored in state["tensors"].items():
            if name not in params:
                raise ConfigError(
                    f"GradientHookState: the state has {name!r}, which this model lacks; load a "
                    "state that was saved with the same model"
                )
            dtype = _DTYPES[state["format"]]
            residual = _checked(stored.get("residual"), name, params[name].numel(), dtype)
            if rank is not None:
                residuals[name] = residual
        return StoredState(steps, residuals)


def _checked(stored: object, name: str, entries: int, dtype: torch.dtype) -> Tensor:
    place = f"GradientHookState, at {name!r}: the stored residual"
    if not isinstance(stored, Tensor) or (stored.shape, stored.dtype) != ((entries,), dtype):
        found = f"{tuple(stored.shape)} {stored.dtype}" if isinstance(stored, Tensor) else "missing"
        raise ConfigError(
            f"{place} is {found}, not ({entries},) {dtype}; load a state that was saved with the "
            "same parameters"
        )
    residual = stored.detach().to(RESIDUAL_DTYPE, copy=True).contiguous()
    if not residual.isfinite().all():
        raise ConfigError(
            f"{place} is damaged: it is not finite. Load an earlier state, or continue without one"
        )
    return residual
