"""The global generators of torch, NumPy and Python.

All machines must draw the same batches, but different dropout masks, and different numbers of them.
So a machine computes its share with its own seed, and restores the shared RNG state afterwards.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from isal.isal_zlib import crc32

RngState = dict[str, Any]
"""Plain data and tensors, by library or kind of device."""


def rng_state(device: torch.device) -> RngState:
    """Returns the RNG state of the host and of the given device."""
    state = {
        "cpu": torch.get_rng_state(),
        "numpy": np.random.get_state(),
        "python": random.getstate(),
    }
    if device.type != "cpu":
        state[device.type] = getattr(torch, device.type).get_rng_state(device)
    return state


def set_rng_state(state: RngState, device: torch.device) -> None:
    """Restores a state that `rng_state` has returned, possibly for another device."""
    torch.set_rng_state(state["cpu"])
    np.random.set_state(state["numpy"])
    random.setstate(state["python"])
    if device.type != "cpu" and device.type in state:
        _set_device_state(state[device.type], device)


def _set_device_state(state: torch.Tensor, device: torch.device) -> None:
    if device.type != "cuda":
        getattr(torch, device.type).set_rng_state(state, device)
        return
    # Seeding the default generator makes cuDNN rebuild the dropout state of its RNNs, which is
    # slow. A second generator that shares its state changes the same numbers without that.
    torch.cuda.init()  # type: ignore[no-untyped-call]
    index = torch.cuda.current_device() if device.index is None else device.index
    torch.cuda.default_generators[index].graphsafe_get_state().set_state(state)


@contextmanager
def own_rng(device: torch.device, *name: int) -> Iterator[None]:
    """Reseeds all generators during a block, from the shared state and the numbers in `name`."""
    shared_state = rng_state(device)
    seed = crc32(repr(name).encode(), crc32(shared_state["cpu"].numpy()))
    torch.default_generator.manual_seed(seed)
    np.random.seed(seed + 1 & 0xFFFFFFFF)  # With torch's seed it would draw the same numbers.
    random.seed(seed)
    if device.type != "cpu":
        _set_device_state(torch.Generator(device).manual_seed(seed).get_state(), device)
    try:
        yield
    finally:
        set_rng_state(shared_state, device)
