"""Finds the tensors that an optimizer holds for its parameters, wherever it keeps them.

They may be in its `state`, in its groups, in lists or dicts of its own, in one flat buffer, or on
the parameters themselves.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.base import host
from thinwire.local_steps.worker.site import local

Pairs = list[tuple[Tensor, Tensor]]
"""Parameters, each with a tensor of as many entries that an optimizer holds for it."""
DEEPEST = 4
"""How many containers deep the search goes."""


def params_of(optimizer: Any) -> list[Tensor]:
    """Returns an optimizer's parameters, in the order of its groups."""
    return [p for group in optimizer.param_groups for p in group["params"]]


def training_in(optimizer: torch.optim.Optimizer) -> list[Tensor]:
    """Returns the tensors that an optimizer's next step may update."""
    return [p for p in params_of(optimizer) if p.requires_grad or p.grad is not None]


def steps_taken(optimizer: torch.optim.Optimizer) -> int:
    """Returns an optimizer's own count of its steps; 1 if it has moments, but no count."""
    # Adagrad has a state from the start, at step 0.
    held = next(iter(optimizer.state.values()), None)
    held = held if isinstance(held, dict) else {}
    return int(held.get("step", any(isinstance(each, Tensor) for each in held.values())))


def held_by(inner: torch.optim.Optimizer, wrappers: Sequence[Any] = ()) -> dict[str, Pairs]:
    """Returns the floating-point tensors of the parameters' sizes, by where they are kept.

    Example:
        >>> list(held_by(torch.optim.Adagrad([torch.ones(3, requires_grad=True)])))
        ['state.sum']
    """
    params = params_of(inner)
    known, seen = {id(p): p for p in params}, {id(p) for p in params}
    found: defaultdict[str, list[tuple[Tensor | None, Tensor]]] = defaultdict(list)

    def search(value: Any, place: str, owner: Tensor | None, depth: int) -> None:
        if id(value) in seen or depth > DEEPEST:
            return
        if isinstance(value, Tensor):
            if value.layout == torch.strided and (value.is_floating_point() or value.is_complex()):
                seen.add(id(value))
                found[place.lstrip(".")].append((owner, value))
        elif isinstance(value, dict):
            seen.add(id(value))
            for key, each in value.items():
                named = f"{place}.{key}" if isinstance(key, str) and key.isidentifier() else place
                whose = known.get(key if isinstance(key, int) else id(key), owner)
                search(each, named, whose, depth + 1)
        elif isinstance(value, list | tuple):
            for each in value:
                search(each, place, owner, depth + 1)
        elif isinstance(value, torch.optim.Optimizer):
            search(vars(value), place, None, depth)

    search(vars(inner), "", None, 0)
    for wrapper in wrappers:
        search(vars(wrapper), type(wrapper).__name__, None, 0)
    for p in params:
        search(vars(p), "parameter", p, DEEPEST - 1)
    paired = {place: list(_paired(each, params)) for place, each in found.items()}
    return {place: pairs for place, pairs in paired.items() if pairs}


def _paired(
    found: list[tuple[Tensor | None, Tensor]], params: list[Tensor]
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yields each tensor with its parameter; those without a known one follow their order."""
    loose = sum(t.numel() for owner, t in found if owner is None)
    trained = [p for p in params if p.requires_grad]
    order = trained if loose <= sum(p.numel() for p in trained) else params
    # Only tensors that cover all parameters can be flat buffers.
    covers, waiting = loose == sum(p.numel() for p in order), iter(order)
    for owner, t in found:
        pairs: Pairs = []
        if owner is not None:
            pairs = [(owner, t)] if t.dim() or not owner.dim() else []
        elif covers and t.dim() == 1:
            rest = t.detach()
            while len(rest) and (p := next(waiting, None)) is not None:
                pairs.append((p, t if len(t) == p.numel() else rest[: p.numel()]))
                rest = rest[p.numel() :]
        elif (p := next((p for p in waiting if p.shape == t.shape), None)) is not None:
            pairs = [(p, t)]
        yield from ((p, each) for p, each in pairs if _is_beside(local(each), local(p)))


def _is_beside(held: Tensor, own: Tensor) -> bool:
    """Returns whether a tensor can be viewed in a parameter's shape, and has its own memory."""
    plain = {type(held), type(own)} <= {Tensor, nn.Parameter}
    fits = held.shape == own.shape or (held.dim() == 1 and len(held) == own.numel())
    return plain and fits and held.data_ptr() != own.data_ptr()


def like(p: Tensor, held: Tensor) -> Tensor:
    """Returns a view of what this rank has of a held tensor, in its parameter's shape."""
    return local(held).detach().view(local(p).shape)


def are_weights(pairs: Pairs) -> bool | None:
    """Returns whether these tensors are near their parameters; None if all entries are zero."""
    both = (
        [
            t[(0,) * (t.dim() - 1)].reshape(-1)[:256].float().to(p.device)
            for t in (own, like(p, held))
        ]
        for p, held in pairs[:: -(-len(pairs) // 32)]
        if (own := local(p).detach()).numel()
    )
    rows = [torch.stack(each).to(pairs[0][0].device) for each in both]
    ours, theirs = host.to_cpu(torch.cat(rows, 1)) if rows else host.zeros(2)
    size = max(float(ours.norm()), float(theirs.norm()))
    return float((ours - theirs).norm()) < 0.6 * size if size > 0 else None
