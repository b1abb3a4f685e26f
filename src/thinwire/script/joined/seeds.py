"""What `thinwire run --join` does inside each process of its command, once that has imported torch.

The script's world is its machine, so DDP and sharding stay as they are. The rest of thinwire is
imported only when the script begins to train.
"""

from __future__ import annotations

import os
import random
from importlib import import_module

import numpy as np
import torch

from thinwire.base.command import command_options
from thinwire.internals.torch import is_capturing
from thinwire.script.joined.data import Division
from thinwire.script.joined.share import Reading, Share


class Passes:
    """Counts backward passes; after the first, this machine draws random numbers of its own."""

    def __init__(self) -> None:
        self.count, self.seed, self._own_seed = 0, 0, -1
        self._of_cards: dict[torch.Generator, int] = {}

    def scripts_seed(self) -> int:
        """Returns the seed of torch's generator, as the script has set it on every machine."""
        return self.seed if torch.initial_seed() == self._own_seed else torch.initial_seed()

    def begins(self) -> None:
        self.count += 1
        if torch.initial_seed() != self._own_seed:
            # Not sooner: first weights and splits of the data must be the same on all machines.
            # And again whenever the script has set a seed, as some do in each epoch.
            self.seed = torch.initial_seed()
            if machine := command_options()["join"]["machine"]:
                drawn = int(torch.randint(1 << 62, (), device="cpu"))
                _seed_all(machine, drawn, np.random.random(), random.random())
            self._own_seed = torch.initial_seed()
        if (machine := command_options()["join"]["machine"]) and not is_capturing():
            self._seed_cards(machine)

    def _seed_cards(self, machine: int) -> None:
        """Seeds each card from its own state, since a script may have seeded its ranks apart."""
        for card in torch.cuda.default_generators:  # There are none until the script uses CUDA.
            if card.initial_seed() != self._of_cards.get(card):
                card.manual_seed(_mixed(machine, card.get_state().tolist()))
                self._of_cards[card] = card.initial_seed()


PASSES = Passes()


def install() -> None:
    """Makes this process a part of its machine."""
    given, passes = command_options()["join"], PASSES
    # A script that sets no seed must still split its data alike on all machines.
    rank = os.environ.get("RANK") or import_module("multiprocessing").current_process().name
    seed = _mixed(given["seed"], "0" if rank == "MainProcess" else rank)
    torch.manual_seed(seed)
    np.random.seed(seed)
    random.seed(seed)
    if given["machines"] > 1 and not given["own_data"]:
        Division(_share, passes.scripts_seed, lambda: passes.count).install(given["machine"])


def _share(reading: Reading) -> Share:
    sizes = import_module("thinwire.script.joined.machine").sizes_of_machines()
    return Share.of(command_options()["join"]["machine"], sizes, reading)


def _seed_all(machine: int, of_torch: int, of_numpy: float, of_python: float) -> None:
    """Seeds each generator from its own draw, so ranks that drew alike still do."""
    # Not `torch.manual_seed`, which would overwrite the generators of CUDA, too.
    seed = _mixed(machine, of_torch)
    torch.default_generator.manual_seed(seed)
    torch.mps.manual_seed(seed)
    torch.xpu.manual_seed_all(seed)
    np.random.seed(_mixed(machine, of_numpy))
    random.seed(_mixed(machine, of_python))


def _mixed(*parts: object) -> int:
    return random.Random(repr(parts)).getrandbits(32)
