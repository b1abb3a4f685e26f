"""Frozen weights: no round moves them, so they must be equal on all workers, and stay so.

Workers compare their hashes at the handshake. Later a program may write to them, as when it merges
adapters into the base, or lets a teacher follow the student. If the model holds local steps then,
each worker writes something else. `FrozenWatch` finds that from samples, without a message.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from functools import lru_cache

import torch
from isal.isal_zlib import crc32
from torch import Tensor, nn

from thinwire.base import host, piecewise
from thinwire.base.flat import unwrapped_name
from thinwire.base.private_apis.torch import is_sharded
from thinwire.local_steps.worker.parameters import Given, tensors_of
from thinwire.local_steps.worker.site import Named, local

SAMPLE = 256
"""The rough number of watched entries in each tensor. A merge or an average changes nearly all."""
Stacks = dict[tuple[str, ...], Tensor]
"""Samples of one kind, stacked, by the names of their tensors."""


def is_quantized(t: Tensor) -> bool:
    """Returns whether a weight is packed in a way that only its own library can read and load."""
    if is_sharded(t) or t.is_meta:
        return False
    # torchao wraps plain tensors; bitsandbytes packs codes into a subclass of Parameter.
    packed = type(t) not in (Tensor, nn.Parameter) and (
        hasattr(t, "quant_state") or not t.is_floating_point()
    )
    return packed or t.is_quantized or hasattr(t, "__tensor_flatten__")


def quantized_sums(given: Given) -> dict[str, str]:
    """Returns a checksum of each frozen weight that is quantized, by its name without wrappers."""
    held = [(name, t) for name, t in tensors_of(given) if not t.requires_grad and is_quantized(t)]
    sums = {
        unwrapped_name(name): list(map(piecewise.checksum, tensors_inside(t))) for name, t in held
    }
    return {name: f"{crc32(repr(each).encode()):08x}" for name, each in sums.items()}


def tensors_inside(t: Tensor) -> Iterator[Tensor]:
    """Yields the plain tensors that hold a quantized weight's codes and scales."""
    if hasattr(t, "__tensor_flatten__"):
        for name in t.__tensor_flatten__()[0]:
            yield from tensors_inside(getattr(t, name))
    elif t.is_quantized:
        yield t.int_repr()
    else:
        yield t.data.as_subclass(Tensor)


class FrozenWatch:
    """Finds out whether a program has written to weights that no round moves.

    Args:
        frozen: the model's frozen tensors.
        inner: the inner optimizer. A tensor that it has ever trained is not watched.
    """

    def __init__(self, frozen: Named, inner: torch.optim.Optimizer) -> None:
        self._frozen = [(name, t) for name, t in frozen if isinstance(t, nn.Parameter)]
        self._inner, self._trained = inner, set[int]()
        self._first = {id(p) for group in inner.param_groups for p in group["params"]}
        self._beside: list[tuple[str, Tensor]] = []
        self._seen = self._stacks()

    def __len__(self) -> int:
        return len(self._frozen) + len(self._beside)

    def add(self, name: str, module: nn.Module) -> None:
        """Also watches a module beside the model that must be equal, such as a reference model."""
        known = {id(t) for _, t in self._frozen}
        plain = (n for n in module.named_parameters(name) if not is_quantized(n[1]))
        self._beside += [(n, t) for n, t in plain if id(t) not in known and not t.is_meta]
        self.accept()

    def note_trained(self) -> set[int]:
        """Returns the identities of the tensors that were trained, or added to be trained.

        From the start the optimizer may also hold weights that never train, such as a teacher's.
        """
        held = (p for group in self._inner.param_groups for p in group["params"])
        self._trained.update(id(p) for p in held if p.requires_grad or id(p) not in self._first)
        return self._trained

    def samples(self) -> dict[str, Tensor]:
        """Returns some entries of each watched tensor, always the same ones, on the host."""
        rows = _by_name(self._stacks())
        return {name: rows[name] for name, _ in (*self._frozen, *self._beside) if name in rows}

    def _stacks(self) -> Stacks:
        trained = self.note_trained()
        own = [(name, t) for name, t in self._frozen if not t.requires_grad]
        alike: defaultdict[object, dict[str, Tensor]] = defaultdict(dict)
        for name, t in (*own, *self._beside):
            if id(t) not in trained and not t.is_meta:
                sample = _sample(local(t).detach())
                alike[sample.device, sample.dtype, sample.shape][name] = sample
        stacks = host.together_to_cpu(*(torch.stack([*each.values()]) for each in alike.values()))
        return dict(zip(map(tuple, alike.values()), stacks, strict=True))

    def written(self) -> str | None:
        """Returns the name of a tensor that has changed since `accept`, if there is one."""
        stacks = self._stacks()
        seen = self._seen
        if all(names in seen and _is_same(seen[names], now) for names, now in stacks.items()):
            return None
        earlier = _by_name(seen)
        for name, now in self.samples().items():
            before = earlier.pop(name, now)
            # A cast to another dtype, as trainers make it, is the same on all workers.
            was_cast = (before.dtype, before.shape) != (now.dtype, now.shape)
            if not (was_cast or _is_same(before, now)):
                return name
        self._seen = stacks | {(name,): absent[None] for name, absent in earlier.items()}
        return None

    def accept(self) -> None:
        """Takes the present values as the ones that all workers hold."""
        self._seen = self._stacks()


def _by_name(stacks: Stacks) -> dict[str, Tensor]:
    rows: dict[str, Tensor] = {}
    for names, stack in stacks.items():
        rows |= zip(names, stack.reshape(len(names), stack[0].numel()).unbind(), strict=True)
    return rows


def _is_same(a: Tensor, b: Tensor) -> bool:
    # By their bytes, so that a NaN equals itself.
    return a.dtype == b.dtype and torch.equal(*(t.flatten().view(torch.uint8) for t in (a, b)))


def _sample(t: Tensor) -> Tensor:
    if t.element_size() == 1:
        t = t.view(torch.uint8)  # Older versions of torch cannot concatenate float8 on a GPU.
    return t[_slices(t.shape)]


@lru_cache(maxsize=256)
def _slices(shape: tuple[int, ...]) -> tuple[slice, ...]:
    each = SAMPLE if len(shape) < 2 else int(SAMPLE**0.5)
    return tuple(slice(None, None, max(1, n // each)) for n in shape)
