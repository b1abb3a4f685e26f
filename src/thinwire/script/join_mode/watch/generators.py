"""Switches the global RNGs between a per-machine state for training and a shared state otherwise.

The shared state is seeded from the script's seeds and its epoch. So it is equal on all machines,
however many random numbers each has consumed before, and also after a resume.

`Activity` calls `to_per_machine` when the script trains, and `to_shared` when it stops training.
"""

from __future__ import annotations

import base64
import json
import random
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import numpy as np
import torch

from thinwire.base.global_rngs import (
    HOST_RNGS,
    TORCH_CPU_RNG,
    GlobalRNG,
    States,
    cuda_rngs,
    gpu_generators,
    gpu_rngs,
    host_states,
    preserved,
    set_host_states,
    state_as_bytes,
)
from thinwire.script.join_mode.watch.lineage import name_of_process

Seeds = list[int]
"""One seed for each of `HOST_RNGS`. The seed of the GPUs is derived from the first."""

MAX_STATES_BYTES = 1 << 20


def states_as_text(states: States) -> str:
    """Serializes RNG states to a compressed string that `states_in` can read."""
    text = json.dumps(states, default=lambda array: array.tolist(), separators=(",", ":"))
    return base64.b64encode(zlib.compress(text.encode(), 1)).decode()


def states_in(text: str | bytes) -> States | None:
    """Deserializes RNG states; None if they are corrupt or do not fit this process's RNGs."""
    try:
        unpacked = zlib.decompressobj().decompress(base64.b64decode(text), MAX_STATES_BYTES)
        torch_state, numpy_state, (version, words, gauss) = json.loads(unpacked)
        torch_state = torch.tensor(torch_state, dtype=torch.uint8, device="cpu")
        with preserved(HOST_RNGS):
            set_host_states([torch_state, numpy_state, (version, tuple(words), gauss)])
            return host_states()
    except (ValueError, TypeError, LookupError, OverflowError, RuntimeError, zlib.error):
        return None


def checksum_of_states() -> int:
    """Returns a checksum of the generators of the host, which is cheap enough for each step."""
    numpy_state: Any = np.random.get_state(legacy=False)["state"]
    checksum = zlib.crc32(TORCH_CPU_RNG.state_bytes(), zlib.crc32(state_as_bytes(numpy_state)))
    return zlib.crc32(b"%d" % hash(random.getstate()[1]), checksum)


def checksums_on(device: torch.device) -> list[int]:
    """Returns `checksum_of_states`, and then that of the device's own generator, if any."""
    return [checksum_of_states(), *(zlib.crc32(rng.state_bytes()) for rng in cuda_rngs(device))]


def saved_states(device: torch.device) -> bytes:
    """Returns the states of the host's generators, and that of the device's own."""
    gpu_states = [rng.get_state().tolist() for rng in cuda_rngs(device)]
    return json.dumps([states_as_text(host_states()), gpu_states]).encode()


def load_states(data: bytes | memoryview, device: torch.device) -> None:
    """Sets the generators to another machine's `saved_states`. Anything else changes nothing."""
    with suppress(ValueError, TypeError, RuntimeError):
        text, gpu_states = json.loads(bytes(data))
        if (states := states_in(text)) is not None:
            set_host_states(states)
        for rng, state in zip(cuda_rngs(device), gpu_states, strict=False):
            rng.set_state(torch.tensor(state, dtype=torch.uint8, device="cpu"))


def _seeds_of_torch() -> list[int]:
    return [rng.initial_seed() for rng in (torch.default_generator, *gpu_generators())]


def derive_seed(*parts: object) -> int:
    """Returns a 32-bit seed that depends on the `repr` of all these values."""
    return random.Random(repr(parts)).getrandbits(32)


def set_default_seed(seed_of_run: int) -> int:
    """Seeds a new process equally on all machines, in case the script sets no seed itself."""
    seed = derive_seed(seed_of_run, name_of_process())
    seed_all(seed)
    return seed


def seed_all(seed: int) -> None:
    """Seeds all global RNGs."""
    torch.manual_seed(seed)  # This seeds the GPUs, too.
    np.random.seed(seed)
    random.seed(seed)


class _StashedState(NamedTuple):
    """The per-machine state of one RNG, saved while the shared state is active.

    Args:
        per_machine: the state that was replaced.
        per_machine_bytes: that state as bytes.
        shared_bytes: the shared state as bytes, right after the switch.
    """

    per_machine: Any = None
    per_machine_bytes: bytes = b""
    shared_bytes: bytes = b""


class RNGSwitcher:
    """Switches all global RNGs between the shared state and this machine's own.

    Args:
        machine: this machine's index.

    Attributes:
        is_per_machine: whether the RNGs now hold this machine's own state.
    """

    def __init__(self, machine: int) -> None:
        self._machine = machine
        self.is_per_machine = False
        # Both are keyed by an RNG's name. The markers were recorded after the last switch.
        self._seed_markers: dict[str, object] = {}
        self._stash: dict[str, _StashedState] = {}
        self._torch_seeds: list[int] = []

    def _was_reseeded(self, rng: GlobalRNG) -> bool:
        """Returns whether the script has seeded this RNG since the last switch."""
        return rng.seed_marker() not in (None, self._seed_markers.get(rng.name))

    def is_current(self) -> bool:
        """Returns whether this machine's own state is active, and the script has set no seed."""
        return self.is_per_machine and self._torch_seeds == _seeds_of_torch()

    def to_per_machine(self) -> None:
        """Activates this machine's own state, and derives it again if the script has set a seed."""
        # A script that seeds torch, as some do in each epoch, is assumed to seed the others, too.
        all_reseeded = self._was_reseeded(TORCH_CPU_RNG)
        host_rngs = HOST_RNGS if all_reseeded or not self.is_per_machine else ()
        for rng in (*host_rngs, *gpu_rngs()):
            is_reseeded = all_reseeded or self._was_reseeded(rng)
            if self.is_per_machine and not is_reseeded:
                continue
            stashed = self._stash.pop(rng.name, _StashedState())
            if rng.state_bytes() == stashed.shared_bytes:
                # The shared state was not used, so the old state continues. That keeps the ranks of
                # a machine in sync if only one of them has evaluated.
                rng.set_state(stashed.per_machine)
            else:
                # The seed depends on the current state, so ranks with equal states stay equal, and
                # others stay different. Machine 0 is reseeded, too: otherwise it could not detect
                # that the script sets the same seed again.
                previous = b"" if is_reseeded else stashed.per_machine_bytes
                rng.seed(derive_seed(self._machine, rng.state_bytes(), previous))
        self._record_switch(per_machine=True)

    def to_shared(self, seeds: Seeds, kept: Mapping[str, Any] | None = None) -> None:
        """Seeds the RNGs equally on all machines, except those that the script has just seeded.

        An RNG whose name is in `kept` gets the state stored there instead of a seed.
        """
        for rng, seed in _rngs_with_seeds(seeds):
            if not self._was_reseeded(rng):
                state = rng.get_state()
                state_bytes = rng.state_bytes()
                if kept and rng.name in kept:
                    rng.set_state(kept[rng.name])
                else:
                    rng.seed(seed)
                self._stash[rng.name] = _StashedState(state, state_bytes, rng.state_bytes())
        self._record_switch(per_machine=False)

    def reseed_shared(self, seeds: Seeds) -> None:
        """Reseeds the RNGs that an evaluation has used.

        The machines may have consumed different amounts of random numbers in it.
        """
        if self.is_per_machine or self._was_reseeded(TORCH_CPU_RNG):
            return
        for rng, seed in _rngs_with_seeds(seeds):
            stashed = self._stash.get(rng.name)
            was_used = stashed is not None and rng.state_bytes() != stashed.shared_bytes
            if was_used and not self._was_reseeded(rng):
                rng.seed(seed)
                self._seed_markers[rng.name] = rng.seed_marker()

    def _record_switch(self, per_machine: bool) -> None:
        # Reading the host's states is skipped if they are unchanged, as in most training steps.
        host_changed = per_machine != self.is_per_machine or self._was_reseeded(TORCH_CPU_RNG)
        host_rngs = HOST_RNGS if host_changed else ()
        self._seed_markers |= {rng.name: rng.seed_marker() for rng in (*host_rngs, *gpu_rngs())}
        self.is_per_machine = per_machine
        self._torch_seeds = _seeds_of_torch()


def _rngs_with_seeds(seeds: Seeds) -> list[tuple[GlobalRNG, int]]:
    # The seed ignores a GPU's index, since a rank's GPU may have another index on each machine.
    gpu_pairs = [(rng, derive_seed(seeds[0], "card")) for rng in gpu_rngs()]
    return [*zip(HOST_RNGS, seeds, strict=True), *gpu_pairs]


class IsolatedRNGState:
    """A separate state of the host's RNGs, which only one sampler or stream uses.

    Args:
        seeds: the seeds that initialize the state, unless `first` is given.
        first: the initial RNG states.
        on_use: called with the updated states at the end of each `active` block.
    """

    def __init__(
        self,
        seeds: Seeds,
        first: States | None = None,
        on_use: Callable[[States], None] = lambda _: None,
    ) -> None:
        self.first = first
        self._seeds = seeds
        self._states = first or []
        self._on_use = on_use

    @contextmanager
    def active(self) -> Iterator[None]:
        """Swaps this state into the global RNGs for the duration of a block."""
        outer_states = host_states()
        for index, rng in enumerate(HOST_RNGS):
            if self._states:
                rng.set_state(self._states[index])
            else:
                rng.seed(self._seeds[index])
        try:
            yield
        finally:
            self._states = host_states()
            set_host_states(outer_states)
            self._on_use(self._states)


def derived_state(states: States, index: int) -> object:
    """Returns a new RNG state, derived from `states[index]`, that generates different numbers."""
    rng = HOST_RNGS[index]
    with IsolatedRNGState([], states).active():
        rng.seed(derive_seed(rng.state_bytes()))
        return rng.get_state()
