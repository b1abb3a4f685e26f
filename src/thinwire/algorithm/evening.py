"""How a worker evens out its own update before it compresses it; see `Evened`.

    delta = w anchor + learned            w: what decoupled weight decay has taken
    sent  = w anchor + gain even(learned)

`even` gives all singular values of a hidden matrix one size, and keeps its Frobenius norm. Only the
compressed result reaches other workers, so nothing here has to be bit-identical between devices.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby

import torch
from torch import Tensor

from thinwire.base import flat, host
from thinwire.base.flat import Difference, Spans
from thinwire.kernels.polar import orthogonalized
from thinwire.outer import Evened, tiles_of

BATCH = {"cpu": 1 << 20, "cuda": 1 << 25}
"""Entries of equal matrices that are evened out together: a device needs few, large launches."""
COUPLED = ("Adam", "Adamax", "NAdam", "RAdam", "Adagrad", "Adadelta", "RMSprop")
"""Optimizers that add weight decay to the gradient, unless a group says otherwise."""


@dataclass(frozen=True)
class LocalSteps:
    """What the inner optimizer has done in a round.

    Args:
        adaptive: whether it normalizes its steps, as Adam and Muon do.
        decays: by the identity of each parameter, the share of it that weight decay has taken.
    """

    adaptive: bool
    decays: dict[int, float]

    @staticmethod
    def of(inner: torch.optim.Optimizer, steps: int) -> LocalSteps:
        """Reads them from an optimizer, as if all steps had its present learning rates."""
        kinds, groups = [kind.__name__ for kind in type(inner).__mro__], inner.param_groups
        # An optimizer that is not known counts as SGD, which gets the smaller gains.
        adaptive = "muon" in kinds[0].lower() or any({"betas", "eps"} & g.keys() for g in groups)
        usually = "AdamW" in kinds or not set(kinds) & set(COUPLED)
        decays = {
            id(p): steps * float(group.get("lr") or 0) * float(group.get("weight_decay") or 0)
            for group in groups
            if adaptive and group.get("decoupled_weight_decay", usually)
            for p in group["params"]
        }
        return LocalSteps(adaptive, decays)


@dataclass(frozen=True, eq=False)
class WholeTensor:
    """A tensor of which this rank sends only some rows, although it holds all.

    Args:
        start: its values when the local steps began.
        end: its values after them.
        rows: returns this rank's rows of a tensor of that shape.
    """

    start: Tensor
    end: Tensor
    rows: Callable[[Tensor], Tensor]


def evened(
    delta: Difference,
    spans: Spans,
    outer: Evened,
    gains: tuple[float, float],
    decays: Sequence[float],
    wholes: Sequence[WholeTensor | None],
) -> Difference:
    """Returns a pseudo-gradient whose entries are the evened update; `delta` stays as it is.

    Memory: 2 bytes an entry, and while it runs some six float32 copies of a batch.

    Args:
        delta: a worker's pseudo-gradient.
        spans: its tensors.
        outer: knows which tensors are hidden matrices.
        gains: the factor on hidden matrices, and on all other tensors.
        decays: for each tensor, the share that weight decay has taken.
        wholes: for each tensor that is a part of a whole one on this rank, that one.
    """
    # Two bits of each entry are sent, so bfloat16 is precise enough.
    update = torch.empty(len(delta), dtype=torch.bfloat16, device=delta.anchor.device)
    plain: Difference | Tensor = replace(delta, weight=1.0)
    if len(delta) <= BATCH["cpu"]:
        plain = plain[:]  # In a small model one subtraction is much faster than one a tensor.
    starts, hidden = spans.offsets, []
    for t, size in enumerate(spans.sizes):
        if outer.is_hidden(spans, t):
            hidden.append(t)
            continue
        for cut in flat.cuts(size):
            at = slice(starts[t] + cut.start, starts[t] + min(cut.stop, size))
            update[at] = _scaled(plain[at], delta.anchor[at], gains[1], decays[t])

    def kind(t: int) -> tuple[tuple[int, ...], float]:
        whole = wholes[t]
        return spans.shapes[t] if whole is None else tuple(whole.end.shape), decays[t]

    for (shape, decay), same in groupby(sorted(hidden, key=kind), kind):
        for batch in _batches(list(same), shape, update.device):
            ends = (_ends(delta.anchor, plain, spans, t, wholes[t]) for t in batch)
            start, moved = (
                torch.stack([each.reshape(shape[0], -1) for each in side])
                for side in zip(*ends, strict=True)
            )
            for tile, began in zip(tiles_of(moved), tiles_of(start), strict=True):
                tile.copy_(_even(tile, began, gains[0], decay))
            for t, result in zip(batch, moved.view(-1, *shape), strict=True):
                own = result if (whole := wholes[t]) is None else whole.rows(result)
                update[starts[t] : starts[t + 1]].view(own.shape).copy_(own)
    return replace(delta, evened=update)


def _batches(same: list[int], shape: tuple[int, ...], device: torch.device) -> Iterator[list[int]]:
    count = max(1, BATCH.get(device.type, BATCH["cuda"]) // torch.Size(shape).numel())
    return (same[at : at + count] for at in range(0, len(same), count))


def _ends(
    anchor: Tensor, delta: Difference | Tensor, spans: Spans, t: int, whole: WholeTensor | None
) -> tuple[Tensor, Tensor]:
    """Returns a tensor's values before the local steps, and those minus its values now."""
    if whole is None:
        at = slice(spans.offsets[t], spans.offsets[t + 1])
        return anchor[at], delta[at]
    start, end = (x.detach().to(anchor.device).float() for x in (whole.start, whole.end))
    return start, start - end


def _scaled(moved: Tensor, start: Tensor, gain: float, decay: float) -> Tensor:
    """Returns decay start + gain (moved - decay start); overwrites `moved`."""
    still = moved == 0 if decay else None
    moved.mul_(host.float_(gain))
    if still is not None:
        # An optimizer does not decay a tensor that has no gradient.
        moved.sub_(start, alpha=(gain - 1) * decay).masked_fill_(still, 0)
    return moved


def _even(moved: Tensor, start: Tensor, gain: float, decay: float) -> Tensor:
    """Returns decay start + gain even(moved - decay start), for (b, r, c) matrices."""
    # Entries that no step has moved stay as they are: a program may hold them at zero.
    still = moved == 0
    learned = moved.sub(start, alpha=decay).masked_fill_(still, 0) if decay else moved
    size = _norms(learned)
    X = orthogonalized(learned / size).masked_fill_(still, 0)
    X.mul_(size.mul_(gain).div_(_norms(X)))
    # Again, since a NaN in another rank's rows must not reach rows that were reset to the anchor.
    return (X.add_(start, alpha=decay) if decay else X).masked_fill_(still, 0)


def _norms(X: Tensor) -> Tensor:
    norms: Tensor = torch.linalg.vector_norm(X, dim=(1, 2), keepdim=True)
    return norms.clamp_(min=1e-30)
