"""The program's own random generators, as a part of a snapshot."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch


class Draws:
    """The global generators of Python, NumPy and torch, on the host and on every CUDA device.

    Thinwire itself does not draw from them. Save them if dropout, a data loader or an augmentation
    does: `snapshots.resume(model, optimizer, draws=tw.Draws())`.

    Example:
        >>> draws = Draws()
        >>> kept = draws.state_dict()
        >>> first = torch.rand(1)
        >>> draws.load_state_dict(kept)
        >>> torch.equal(torch.rand(1), first)
        True
    """

    def state_dict(self) -> dict[str, Any]:
        """Returns the state of each generator, as plain data and tensors."""
        kind, words, at, has_gauss, gauss = np.random.get_state(legacy=True)
        return {
            "python": random.getstate(),
            "numpy": (kind, torch.from_numpy(np.asarray(words, "int64")), at, has_gauss, gauss),
            "torch": torch.get_rng_state(),
            "cuda": torch.cuda.get_rng_state_all() if torch.cuda.is_available() else [],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores each generator; CUDA's only if there are as many devices as were saved."""
        version, words, gauss = state["python"]
        random.setstate((version, tuple(words), gauss))
        kind, numbers, *rest = state["numpy"]
        np.random.set_state((kind, numbers.numpy().astype("uint32"), *rest))
        torch.set_rng_state(state["torch"])
        if state["cuda"] and len(state["cuda"]) == torch.cuda.device_count():
            torch.cuda.set_rng_state_all(state["cuda"])


def with_own_generators(saved: Any, own: Any) -> Any:
    """Returns a saved state in which each state of a generator is replaced by this rank's own.

    It knows the generators of Python, NumPy and torch, in any dict, list or tuple.

    Args:
        saved: another rank's state of a part, such as a sampler.
        own: this rank's state of the same part.

    Example:
        >>> saved, own = ({"at": n, "rng": random.Random(n).getstate()} for n in (7, 0))
        >>> with_own_generators(saved, own) == {"at": 7, "rng": own["rng"]}
        True
    """
    if _is_generator(own):
        return own
    if isinstance(saved, dict) and isinstance(own, dict):
        kept = saved.copy()
        for name in saved.keys() & own.keys():
            kept[name] = with_own_generators(saved[name], own[name])
        return kept
    if type(saved) in (list, tuple) and type(own) is type(saved) and len(own) == len(saved):
        return type(saved)(map(with_own_generators, saved, own))
    return saved


def _is_generator(state: Any) -> bool:
    if isinstance(state, torch.Tensor):
        # On the host, and on a CUDA device.
        sizes = torch.Generator().get_state().shape, (16,)
        return state.dtype == torch.uint8 and state.shape in sizes
    if isinstance(state, dict):
        return "bit_generator" in state
    if not isinstance(state, (list, tuple)) or len(state) not in (3, 5):
        return False
    is_numpys = isinstance(state[0], str) and state[0] == "MT19937"
    return is_numpys or (isinstance(state[1], (list, tuple)) and len(state[1]) == 625)


@contextmanager
def one_draw() -> Iterator[None]:
    """Leaves torch's global generator as after one draw, whatever the `with` block draws."""
    before = torch.get_rng_state()
    yield
    torch.set_rng_state(before)
    torch.empty((), dtype=torch.int64).random_()
