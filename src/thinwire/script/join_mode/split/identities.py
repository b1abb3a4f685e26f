"""Names the terms of a loss consistently on all machines, since a part may lack some of them.

A *term* is one sum or mean over samples, and a *part* is one machine's samples of a batch.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from typing import NamedTuple

from torch import Tensor, nn

from thinwire.base.private_apis.torch import saved_in
from thinwire.script.join_mode.split.graph import (
    grad_operands,
    is_layer,
    outputs_before,
    weights_of,
)
from thinwire.script.join_mode.split.terms import Term

SELECTIONS = ("Index", "MaskedSelect")


class TermId(NamedTuple):
    """Identifies a loss term across machines.

    Args:
        key: a checksum of its reduction, and of the layers and columns that it reads; never 0.
        counts_all: whether its divisor counts all samples, even in parts that lack the term.
    """

    key: int
    counts_all: bool


class TermNames:
    """Identifies loss terms by the layers that they read, using the models' parameter names."""

    def __init__(self, models: Iterable[nn.Module] = ()) -> None:
        self._models = models
        self._names: dict[int, str] = {}

    def identify(self, term: Term, divisor: float | Tensor, samples: int) -> TermId:
        """Returns the identity of a term in a part that has `samples` samples."""
        operands = grad_operands(term.node)
        marks = {term.node.name()}
        for node, _ in outputs_before(operands, lambda n: not is_layer(n)):
            marks.update(map(self._layer_name, weights_of(node)))
            name = node.name()
            if name.startswith(SELECTIONS):
                marks.add("selected")
            elif name.startswith(("Slice", "Select")) and saved_in(node, "dim"):  # Not dim 0.
                marks.add(f"column {saved_in(node, 'start') or saved_in(node, 'index') or 0}")
        if isinstance(divisor, Tensor):  # Such as a mask's sum.
            counts_all = False
        elif term.entries is None:  # A sum, which the script may divide by a Python number.
            counts_all = divisor % samples == 0
        else:
            counts_all = "selected" not in marks and operands[0].shape[0] % samples == 0
        # `| 1` keeps the key from being 0, which marks padding when terms are sent.
        return TermId(zlib.crc32(repr(sorted(marks)).encode()) | 1, counts_all)

    def _layer_name(self, weight: Tensor) -> str:
        if id(weight) not in self._names:
            self._names[id(weight)] = ""
            for model in self._models:
                self._names |= {id(p): n.rpartition(".")[0] for n, p in model.named_parameters()}
        return self._names[id(weight)]
