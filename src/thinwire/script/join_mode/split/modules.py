"""Finds, before the first batch, the modules whose result changes if a batch is cut."""

from __future__ import annotations

import re
from typing import NamedTuple

from torch import nn

from thinwire.base.heap import objects_of
from thinwire.sync.common.carried import RECURRENT_LAYERS

SHARDED_CLASSES = re.compile("FSDP|FullySharded|DeepSpeedEngine")
COUPLED_CLASSES = re.compile(
    r"(?i:cliploss|sigliploss|info_?nce|nt_?xent|supcon|simclr|barlow|vicreg|swav)"
    r"|MultipleNegatives|^(\w*CLIP|Siglip2?|Clap|Align|VisionTextDualEncoder)Model$"
)


COUPLED_PACKAGES = re.compile(
    r"(sentence_transformers|pylate|pytorch_metric_learning|lightly|open_clip)\b.*\.loss"
)
"""Most losses of these packages compare samples, so unknown losses are assumed to do so."""


LOSSES_OF_SINGLE_SAMPLES = re.compile(
    r"(CosineSimilarity|Softmax|(Margin)?MSE|(Binary)?CrossEntropy|DistillKLDiv|Contrastive|Triplet"
    r"|DenoisingAutoEncoder|Matryoshka(2d)?|AdaptiveLayer)Loss"
)
"""The losses of sentence-transformers that treat each sample independently. The last names in the
pattern wrap another loss, which is checked separately."""


BATCH_NORMS = (
    nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm,
    nn.LazyBatchNorm1d, nn.LazyBatchNorm2d, nn.LazyBatchNorm3d,
)  # fmt: skip


class Modules(NamedTuple):
    """The properties of the script's modules that affect how its steps can be split.

    Args:
        coupled_by, has_batch_norm: see `Recipe`.
        has_backward_hooks: whether an engine such as FSDP would mistake any pass through the graph
            for the script's backward pass.
        is_recurrent: whether some layer may carry a state for each row from batch to batch.
    """

    coupled_by: str = ""
    has_batch_norm: bool = False
    has_backward_hooks: bool = False
    is_recurrent: bool = False


def inspect_modules(made_after: object) -> Modules:
    """Inspects all live modules, since it is unknown which ones will train; see `objects_of`."""
    modules = objects_of(nn.Module, made_after)
    coupled = (type(m).__name__ for m in modules if _couples_samples(m))
    has_batch_norm = any(isinstance(m, BATCH_NORMS) and _may_train(m) for m in modules)
    has_hooks = any(SHARDED_CLASSES.match(name) for name in {type(m).__name__ for m in modules})
    is_recurrent = any(isinstance(m, RECURRENT_LAYERS) for m in modules)
    return Modules(min(coupled, default=""), has_batch_norm, has_hooks, is_recurrent)


def _couples_samples(module: nn.Module) -> bool:
    name = type(module).__name__
    package = type(module).__module__
    if package.startswith("sentence_transformers") and LOSSES_OF_SINGLE_SAMPLES.fullmatch(name):
        return False
    is_loss_of_package = name.endswith("Loss") and COUPLED_PACKAGES.match(package)
    is_known = is_loss_of_package or COUPLED_CLASSES.search(name)
    return bool(is_known) and _may_train(module)


def _may_train(module: nn.Module) -> bool:
    """Returns False for a frozen module in eval mode, such as a teacher."""
    return getattr(module, "training", True) or any(p.requires_grad for p in module.parameters())
