"""Finds models and losses whose result changes if a batch is cut.

Modules are known before the first batch. A loss that is a plain function shows only in the autograd
graph of the first backward pass.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from torch import nn

from thinwire.base.heap import objects_of
from thinwire.internals.torch import reduces_by_sum

COUPLED_CLASSES = re.compile(
    r"(?i:cliploss|sigliploss|info_?nce|nt_?xent|supcon|simclr|barlow|vicreg|swav)"
    r"|MultipleNegatives|^(\w*CLIP|Siglip2?|Clap|Align|VisionTextDualEncoder)Model$"
)
COUPLED_PACKAGES = re.compile(
    r"(sentence_transformers|pylate|pytorch_metric_learning|lightly|open_clip)\b.*\.loss"
)
"""Most losses of these packages compare samples, so an unknown one is assumed to."""
LOSSES_OF_SINGLE_SAMPLES = re.compile(
    r"(CosineSimilarity|Softmax|(Margin)?MSE|(Binary)?CrossEntropy|DistillKLDiv|Contrastive|Triplet"
    r"|DenoisingAutoEncoder|Matryoshka(2d)?|AdaptiveLayer)Loss"
)
"""Those of sentence-transformers. The last ones wrap another loss, which is judged by itself."""
BATCH_NORMS = (
    nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm,
    nn.LazyBatchNorm1d, nn.LazyBatchNorm2d, nn.LazyBatchNorm3d,
)  # fmt: skip
LAYERS = ("Mm", "Addmm", "Bmm", "Convolution", "Embedding", "NativeLayerNorm", "Compiled")
PAIRWISE = ("Mm", "Cdist", "EuclideanDist")
SCALINGS = ("AddBackward", "MulBackward", "NegBackward", "ToCopy")
"""The beginnings of autograd's names for operations."""
MAX_NODES = 64
"""So many operations before a tensor are searched."""


class Modules(NamedTuple):
    """What the script's modules mean for a `Recipe`, which documents the fields."""

    coupled_by: str = ""
    has_batch_norm: bool = False


def inspect_modules() -> Modules:
    """Searches all modules that exist now; the script has not said which of them train."""
    modules = objects_of(nn.Module, None)
    coupled = (type(each).__name__ for each in modules if _couples_samples(each))
    has_batch_norm = any(isinstance(each, BATCH_NORMS) and _may_train(each) for each in modules)
    return Modules(min(coupled, default=""), has_batch_norm)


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


def compares_samples(loss: Any) -> bool:
    """Returns whether a loss comes from a matrix of all pairs of a model's outputs."""
    for node in _nodes(loss.grad_fn, lambda name: not name.startswith(LAYERS)):
        operands = (before for before, _ in node.next_functions)
        if node.name().startswith(PAIRWISE) and all(map(_is_output_of_layer, operands)):
            return True
    return False


def _is_output_of_layer(node: Any) -> bool:
    return any(each.name().startswith(LAYERS) for each in _nodes(node, lambda _: True))


def is_summed(loss: Any) -> bool:
    """Returns whether a loss is a sum with no division, and so grows with the batch."""
    nodes = _nodes(loss.grad_fn, lambda name: name.startswith(SCALINGS))
    sums = (each for each in nodes if each.name().startswith("Sum") or reduces_by_sum(each))
    return any(map(_is_output_of_layer, sums))  # A penalty on the weights is a sum, too.


def _nodes(last: Any, passes: Callable[[str], bool]) -> Iterator[Any]:
    """Yields the operations up to `last`, the nearest first, and looks behind those that pass."""
    queue = deque([] if last is None else [last])
    seen = set(queue)
    while queue:
        node = queue.popleft()
        yield node
        if passes(node.name()) and len(seen) < MAX_NODES:
            new = [each for each, _ in node.next_functions if each is not None and each not in seen]
            seen.update(new)
            queue.extend(new)
