"""The global random number generators of torch, NumPy and Python, behind one interface."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np
import torch

States = list[Any]
"""The state of each of `HOST_RNGS`."""
MT19937_INIT_MULTIPLIER = 1812433253
"""The constant with which the Mersenne Twister expands an integer seed into its state."""


class GlobalRNG(NamedTuple):
    """A uniform interface to one global random number generator.

    `seed_marker` returns a value that changes when the generator is seeded, or None if the state
    no longer shows its seed.
    """

    name: str
    get_state: Callable[[], Any]
    set_state: Callable[[Any], object]
    seed: Callable[[int], object]
    seed_marker: Callable[[], object]

    def state_bytes(self) -> bytes:
        """Returns the state as bytes that are equal with every version of Python and NumPy."""
        return state_as_bytes(self.get_state())


def state_as_bytes(state: Any) -> bytes:
    """Implements `GlobalRNG.state_bytes`, also for a part of a state."""
    if isinstance(state, (torch.Tensor, np.ndarray)):
        return (state.numpy() if isinstance(state, torch.Tensor) else state).tobytes()
    if isinstance(state, dict):
        return b" ".join(state_as_bytes(state[key]) for key in sorted(state))
    return str(state).encode()


def _torch_rng(name: str, generator: torch.Generator) -> GlobalRNG:
    return GlobalRNG(
        name,
        generator.get_state,
        generator.set_state,
        generator.manual_seed,
        generator.initial_seed,
    )


# NumPy and Python do not store their seed. But until the first random number is generated, the
# first two words of the Mersenne Twister's state show that it was just seeded.


def _numpy_seed_marker() -> object:
    state: Any = np.random.get_state(legacy=False)["state"]
    first, second = map(int, state.get("key", (0, 0))[:2])
    second_after_seeding = (MT19937_INIT_MULTIPLIER * (first ^ (first >> 30)) + 1) % 2**32
    return second if second == second_after_seeding else None


def _python_seed_marker() -> object:
    words = random.getstate()[1]  # The state is (version, words, next Gaussian).
    is_just_seeded = words[0] == 1 << 31  # Seeding always sets the first word to this.
    return words[1] if is_just_seeded else None


TORCH_CPU_RNG = _torch_rng("torch", torch.default_generator)
HOST_RNGS = (
    TORCH_CPU_RNG,
    GlobalRNG(
        "numpy",
        lambda: np.random.get_state(legacy=False),
        np.random.set_state,
        np.random.seed,
        _numpy_seed_marker,
    ),
    GlobalRNG("python", random.getstate, random.setstate, random.seed, _python_seed_marker),
)


def host_states() -> States:
    """Returns the current state of each of `HOST_RNGS`."""
    return [rng.get_state() for rng in HOST_RNGS]


def set_host_states(states: States) -> None:
    """Sets the state of each of `HOST_RNGS`."""
    for rng, state in zip(HOST_RNGS, states, strict=True):
        rng.set_state(state)


def is_same_state(first: Any, second: Any) -> bool:
    """Returns whether two states of the same RNG are equal."""
    if isinstance(first, tuple):  # Python's RNG state is slow to convert to a string.
        return bool(first == second)
    return state_as_bytes(first) == state_as_bytes(second)


def gpu_generators() -> tuple[torch.Generator, ...]:
    """Returns torch's default generators for GPUs. There are none until the script uses one."""
    return *torch.cuda.default_generators, *getattr(torch.xpu, "default_generators", ())


def _mps_rng() -> GlobalRNG:
    functions = torch.mps.get_rng_state, torch.mps.set_rng_state, torch.mps.manual_seed
    # MPS does not expose its seed, but a `torch.manual_seed` call shows in the CPU's seed.
    return GlobalRNG("mps", *functions, lambda: None)


def gpu_rngs() -> list[GlobalRNG]:
    """Returns the generators of all GPUs."""
    rngs = [_torch_rng(f"gpu {index}", rng) for index, rng in enumerate(gpu_generators())]
    return [*rngs, _mps_rng()] if torch.backends.mps.is_available() else rngs


def cuda_rngs(device: torch.device) -> list[GlobalRNG]:
    """Returns the generator of a CUDA device; none for any other device."""
    if device.type != "cuda":
        return []
    return [_torch_rng(f"gpu {device.index}", torch.cuda.default_generators[device.index])]


def device_rngs(device: torch.device) -> list[GlobalRNG]:
    """Returns the generator that a device has beside those of the host, if any."""
    return [_mps_rng()] if device.type == "mps" else cuda_rngs(device)


@contextmanager
def preserved(rngs: Sequence[GlobalRNG]) -> Iterator[None]:
    """Restores some generators after a block."""
    states = [rng.get_state() for rng in rngs]
    try:
        yield
    finally:
        for rng, state in zip(rngs, states, strict=True):
            rng.set_state(state)


@contextmanager
def seeded(rngs: Sequence[GlobalRNG], seed: int) -> Iterator[None]:
    """Seeds some generators for a block, and restores them afterwards."""
    with preserved(rngs):
        for rng in rngs:
            rng.seed(seed)
        yield
