"""Compares the weights that a script keeps outside its trained modules, at the first step.

kohya's adapters patch a base model that they do not contain, diffusers keeps its encoders beside
the model, and a teacher is a separate module. It is unknown which of these affect the loss, so a
difference causes a warning, and no weights are replaced. With synchronous steps, a machine that has
loaded another checkpoint is refused; see join_mode/process/recipe.py.
"""

from __future__ import annotations

import json
import zlib
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from weakref import WeakValueDictionary

from torch import nn
from torch.optim import Optimizer

from thinwire.base.log import detail
from thinwire.base.warning import log_warning
from thinwire.local_steps.worker.fingerprints import (
    fingerprints_of,
    may_be_same,
    shape_in,
    shape_of,
)
from thinwire.local_steps.worker.held import params_of
from thinwire.local_steps.worker.parameters import unwrapped_module
from thinwire.script.checks.board import Noticeboard, PostedCheck
from thinwire.script.loads import MADE_AT
from thinwire.script.models import modules_of_script, outermost

MAX_TENSORS = 64
"""The maximum number of tensors that are compared in each module. They are chosen by name."""
Bases = dict[str, list[str]]
"""The fingerprints under each class and name; a script may have several modules of one class."""
_COMPARED: WeakValueDictionary[int, nn.Module] = WeakValueDictionary()
"""The modules seen at earlier first steps, by id. They are skipped, as a teacher may change."""
_TRAINED_SHAPES: set[frozenset[str]] = set()
"""The parameter shapes of each model that has trained. A module that has all the shapes of one
model may be a moving average of that model."""


def bases_beside(optimizer: Optimizer, models: Sequence[nn.Module], resumes: bool) -> Bases:
    """Returns the fingerprints of the untrained weights that the handshake does not compare.

    Args:
        optimizer: the optimizer that is about to take its first step in this process.
        models: the modules that the optimizer trains.
        resumes: whether the optimizer has loaded a checkpoint.
    """
    trained = [p for p in params_of(optimizer) if p.requires_grad]
    shapes = frozenset(map(shape_of, trained))
    if resumes:
        _TRAINED_SHAPES.add(shapes)
    optimizers = (
        candidate for candidate in (optimizer, *MADE_AT) if "param_groups" in vars(candidate)
    )
    skipped_ids = {
        id(p) for candidate in optimizers for p in params_of(candidate) if p.requires_grad
    }
    skipped_ids |= {id(p) for model in models for p in model.parameters() if not p.requires_grad}
    bases: Bases = {}
    for module in outermost(modules_of_script(params_of(optimizer)[0])):
        if id(module) in _COMPARED:
            continue
        try:
            _COMPARED.update({id(part): part for part in module.modules()})
            found = fingerprints_of(module, skipped_ids)
        except Exception as error:  # Any library's module may be on the heap, in any state.
            detail("the weights of a %s are not compared: %r", type(module).__name__, error)
            continue
        module_shapes = set(map(shape_in, found.values()))
        if any(trained_shapes <= module_shapes for trained_shapes in _TRAINED_SHAPES):
            continue
        for name in sorted(found, key=lambda name: zlib.crc32(name.encode()))[:MAX_TENSORS]:
            label = f"{type(unwrapped_module(module)).__name__}.{name} ({shape_in(found[name])})"
            bases.setdefault(label, []).append(found[name])
    _TRAINED_SHAPES.add(shapes)
    return bases


def differing(local: Bases, remote: Bases) -> list[str]:
    """Returns the labels under which each side has a tensor that the other lacks."""

    def has_more(first: list[str], second: list[str]) -> bool:
        return not all(any(may_be_same(a, b) for b in second) for a in first)

    # One side may have an extra module, such as one that is not yet garbage collected.
    common = sorted(local.keys() & remote.keys())
    return [n for n in common if has_more(local[n], remote[n]) and has_more(remote[n], local[n])]


def has_other_checkpoint(local: Bases, remote: Bases) -> bool:
    """Returns whether at least a quarter of the compared tensors of some class differ.

    Fewer may come from quantizing in another precision, or from a tensor that nothing initializes.
    """
    compared = Counter(label.partition(".")[0] for label in local.keys() & remote.keys())
    changed = Counter(label.partition(".")[0] for label in differing(local, remote))
    return any(4 * count >= compared[name] for name, count in changed.items())


class BaseCheck(PostedCheck):
    """Posts the result of `bases_beside`, and warns if another machine's weights differ."""

    def __init__(self, board: Noticeboard, number: int, bases: Bases) -> None:
        super().__init__(board, f"bases-{number}", json.dumps(bases))
        self._bases = bases

    def _warn_if_different(self, member: int, text: str) -> bool:
        labels = []
        with suppress(ValueError, AttributeError, TypeError):
            labels = differing(self._bases, json.loads(text))
        if labels:
            log_warning(
                "different-weights",
                "%ss %d and %d have different frozen weights outside the trained model, first %s. "
                "If that is its base, an encoder or a teacher, the result fits neither: stop the "
                "run, and load the same checkpoint on both",
                self._board.noun, self._board.member, member, labels[0],
            )  # fmt: skip
        return bool(labels)
