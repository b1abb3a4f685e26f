"""Finds, before the first batch, the layers that limit how a batch can be cut."""

from __future__ import annotations

from typing import NamedTuple

from torch import nn

from thinwire.base.heap import modules_on_heap
from thinwire.sync.common.carried import RECURRENT_LAYERS

BATCH_NORMS = (
    nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm,
    nn.LazyBatchNorm1d, nn.LazyBatchNorm2d, nn.LazyBatchNorm3d,
)  # fmt: skip


class Modules(NamedTuple):
    """The properties of the script's modules that affect how its steps can be split.

    Args:
        has_batch_norm: see `Recipe`.
        is_recurrent: whether some layer may carry a state for each row from batch to batch.
    """

    has_batch_norm: bool = False
    is_recurrent: bool = False


def inspect_modules(made_after: object) -> Modules:
    """Inspects all live modules, since it is unknown which ones will train; see `objects_of`."""
    modules = modules_on_heap(made_after)
    has_batch_norm = any(isinstance(m, BATCH_NORMS) and _may_train(m) for m in modules)
    return Modules(has_batch_norm, any(isinstance(m, RECURRENT_LAYERS) for m in modules))


def _may_train(module: nn.Module) -> bool:
    """Returns False for a frozen module in eval mode, such as a teacher."""
    return getattr(module, "training", True) or any(p.requires_grad for p in module.parameters())
