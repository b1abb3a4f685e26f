"""Finds a script that moves its weights without an optimizer, and so would never run a round."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn

from thinwire.replica.site import Named
from thinwire.replica.writes import Writes


class ByHand:
    """Compares the weights behind a script's losses from one look to the next."""

    def __init__(self) -> None:
        self._writes, self._times = Writes(), 0

    def keep_changing(self, losses: Any) -> bool:
        """Returns whether most have changed twice in a row; once may be a load."""
        named = _weights_behind([losses] if isinstance(losses, Tensor) else losses)
        self._times = (self._times + 1) * (len(self._writes.found(named)) == len(named) > 0)
        self._writes.note(named)
        return self._times > 1


def _weights_behind(losses: Any) -> Named:
    nodes, seen, weights = [getattr(loss, "grad_fn", None) for loss in losses], set(), []
    while nodes:
        if (node := nodes.pop()) is not None and node not in seen:
            seen.add(node)
            nodes += [before for before, _ in node.next_functions]
            # FSDP frees the memory of whole weights after a forward pass.
            if type(p := getattr(node, "variable", None)) is nn.Parameter and p.data_ptr():
                weights.append(("", p))
    return weights
