"""The global random generators: each machine's own while it trains, and else common to all.

Common states are seeded from the script's seeds and its epoch. So they are equal whatever a machine
has drawn before, and after any resume.
"""

from __future__ import annotations

import multiprocessing
import os
import pickle
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np
import torch

Seeds = list[int]
"""One for each of `ON_HOST`; the cards follow the first."""


class GlobalGenerator(NamedTuple):
    """One generator; `mark` returns a value that changes when somebody seeds it."""

    name: str
    get: Callable[[], Any]
    set: Callable[[Any], object]
    seed: Callable[[int], object]
    mark: Callable[[], object]

    def content(self) -> bytes:
        """Returns its state as bytes."""
        state = self.get()
        return state.numpy().tobytes() if torch.is_tensor(state) else pickle.dumps(state)


def _of_torch(name: str, held: torch.Generator) -> GlobalGenerator:
    return GlobalGenerator(
        name, held.get_state, held.set_state, held.manual_seed, held.initial_seed
    )


def _numpy_mark() -> object:
    """NumPy and Python keep no seed, but until the first draw their state shows that it is new."""
    state: Any = np.random.get_state(legacy=False)["state"]
    first, second = map(int, state.get("key", (0, 0))[:2])
    return second if second == (1812433253 * (first ^ first >> 30) + 1) % 2**32 else None


def _python_mark() -> object:
    words = random.getstate()[1]
    return words[1] if words[0] == 1 << 31 else None


ON_HOST = (
    _of_torch("torch", torch.default_generator),
    GlobalGenerator(
        "numpy", lambda: np.random.get_state(legacy=False), np.random.set_state, np.random.seed,
        _numpy_mark,
    ),
    GlobalGenerator("python", random.getstate, random.setstate, random.seed, _python_mark),
)  # fmt: skip


def _on_cards() -> list[GlobalGenerator]:
    # There are none until the script uses a card.
    cards = (*torch.cuda.default_generators, *getattr(torch.xpu, "default_generators", ()))
    found = [_of_torch(f"card {number}", card) for number, card in enumerate(cards)]
    if torch.backends.mps.is_available():
        calls = torch.mps.get_rng_state, torch.mps.set_rng_state, torch.mps.manual_seed
        found.append(GlobalGenerator("mps", *calls, torch.initial_seed))
    return found


def mixed(*parts: object) -> int:
    """Returns a seed of 32 bits that depends on all these values."""
    return random.Random(repr(parts)).getrandbits(32)


def seed_unseeded(seed_of_run: int) -> None:
    """Seeds a new process alike on all machines, for a script that sets no seed."""
    rank = os.environ.get("RANK") or multiprocessing.current_process().name
    seed = mixed(seed_of_run, "0" if rank == "MainProcess" else rank)
    torch.manual_seed(seed)  # Of the cards, too.
    np.random.seed(seed)
    random.seed(seed)


class Generators:
    """Switches all global generators between their common states and this machine's own.

    Args:
        machine: its number.

    Attributes:
        are_own: whether they now hold this machine's own states.
    """

    def __init__(self, machine: int) -> None:
        self._machine, self.are_own = machine, False
        # By a generator's name, its mark after the last switch.
        self._marks: dict[str, object] = {}
        # During a pause: its own state, that state's content, and the content of its common one.
        self._aside: dict[str, tuple[Any, bytes, bytes]] = {}

    def _was_seeded(self, generator: GlobalGenerator) -> bool:
        return generator.mark() not in (None, self._marks.get(generator.name))

    def to_own(self) -> None:
        """Gives them this machine's own states; anew if the script has set a seed since."""
        # A script that seeds torch, as some do in each epoch, seeds the others with it.
        all_seeded = self._was_seeded(ON_HOST[0])
        for each in (*(ON_HOST if all_seeded or not self.are_own else ()), *_on_cards()):
            seeded = all_seeded or self._was_seeded(each)
            if self.are_own and not seeded:
                continue
            own, content, common = self._aside.pop(each.name, (None, b"", b""))
            if each.content() == common:
                # Nobody has drawn from it. So ranks stay in step if one has evaluated alone.
                each.set(own)
            else:
                # From its state, so that ranks which drew alike still do, and others do not. On
                # machine 0, too: else it would not notice that the script sets the same seed again.
                each.seed(mixed(self._machine, each.content(), b"" if seeded else content))
        self._switched(own=True)

    def to_common(self, seeds: Seeds) -> None:
        """Seeds them alike on all machines, but for those that the script has just seeded."""
        for each, seed in _with_seeds(seeds):
            if not self._was_seeded(each):
                own, content = each.get(), each.content()
                each.seed(seed)
                self._aside[each.name] = own, content, each.content()
        self._switched(own=False)

    def renew_common(self, seeds: Seeds) -> None:
        """Seeds anew those that an evaluation has drawn from: machines may have drawn unequally."""
        for each, seed in (
            () if self.are_own or self._was_seeded(ON_HOST[0]) else _with_seeds(seeds)
        ):
            has_drawn = each.name in self._aside and each.content() != self._aside[each.name][2]
            if has_drawn and not self._was_seeded(each):
                each.seed(seed)
                self._marks[each.name] = each.mark()

    def _switched(self, own: bool) -> None:
        host = ON_HOST if own != self.are_own or self._was_seeded(ON_HOST[0]) else ()
        self._marks |= {each.name: each.mark() for each in (*host, *_on_cards())}
        self.are_own = own


def _with_seeds(seeds: Seeds) -> list[tuple[GlobalGenerator, int]]:
    # Not by a card's number: a rank's card may have another one on each machine.
    on_cards = [(card, mixed(seeds[0], "card")) for card in _on_cards()]
    return [*zip(ON_HOST, seeds, strict=True), *on_cards]


class PrivateDraws:
    """States of the host's generators that only one sampler or stream draws from."""

    def __init__(self, seeds: Seeds) -> None:
        self._seeds = seeds
        self._states: list[Any] = []

    @contextmanager
    def active(self) -> Iterator[None]:
        """Puts these states into the global generators during a block."""
        outside = [each.get() for each in ON_HOST]
        for number, each in enumerate(ON_HOST):
            each.set(self._states[number]) if self._states else each.seed(self._seeds[number])
        try:
            yield
        finally:
            self._states = [each.get() for each in ON_HOST]
            for each, state in zip(ON_HOST, outside, strict=True):
                each.set(state)
