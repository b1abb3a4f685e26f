"""A run's phases. A new one starts when more tensors train, or the script replaces the weights.

Updates carry neither change to a machine that is away. So each phase is a run of its own, in a
folder such as `phase-2`. The object `machines/phases/0/2` announces that phase of optimizer 0.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from itertools import count
from typing import Any, NamedTuple

from torch import Tensor

from thinwire.base.backoff import doubling
from thinwire.base.command import bandwidth_limit, command_options, key_of_run
from thinwire.base.system import REAL
from thinwire.base.traffic import Traffic
from thinwire.bucket.calls import Create, Names, StoreCoroutine, get, unless_stopped
from thinwire.bucket.driver import Driver
from thinwire.bucket.layout import SETTINGS, inside_place, numbers
from thinwire.bucket.rounds import DEFAULT_STORE_TIMEOUT
from thinwire.internals.torch import default_store
from thinwire.port import open_place
from thinwire.port.messages import Follow
from thinwire.script.joined.channel import launcher_channel
from thinwire.script.joined.trainings import (
    Training,
    checksum_of_arguments,
    find_training,
    last_finished,
)
from thinwire.script.joined.waits import OFFLINE_AFTER
from thinwire.script.rounds import requires_grad_inverted

_ASKED = count()


class Phase(NamedTuple):
    """One phase of an optimizer's run.

    Args:
        optimizer: which of the script's optimizers it serves.
        number: counted from 0.
        step: the steps that the script had taken before it.
        seed_machine: the machine that seeds the phase with its model.
        trained: the optimizer's indices of the tensors that rounds synchronize; empty if unknown.
        training: which of the command's trainings it belongs to. Its folder shows that, so it is
            not stored.
    """

    optimizer: int = 0
    number: int = 0
    step: int = 0
    seed_machine: int = 0
    trained: Sequence[int] = ()
    training: int = 0

    @property
    def folder(self) -> str:
        """Its path inside the run's folder.

        Example:
            >>> Phase().folder, Phase(1, 2).folder
            ('', '/optimizer-1/phase-2')
        """
        parts = (("training", self.training), ("optimizer", self.optimizer), ("phase", self.number))
        return "".join(f"/{word}-{number}" for word, number in parts if number)

    def announce(self) -> None:
        """Announces this phase to all machines, unless another machine has done so."""
        training_driver().drive(_announce(self))

    def successor(self) -> Phase | None:
        """Returns the next phase, if a machine has announced it."""
        driver = _lasting_driver(Phase(training=own_training().number).folder, OFFLINE_AFTER)
        return driver.drive(unless_stopped(_read(self.optimizer, self.number + 1)))

    def fits(self, held: int) -> bool:
        """Returns whether an optimizer with `held` tensors can take part; it may get more later."""
        return max(self.trained, default=0) < held

    @contextmanager
    def applied(self, params: Sequence[Tensor]) -> Iterator[None]:
        """Lets the tensors of this phase train during a block, and no others of the optimizer."""
        trained = set(self.trained)
        other = [p for n, p in enumerate(params) if trained and p.requires_grad != (n in trained)]
        grads = [(p, p.grad) for p in other if p.requires_grad]
        for p, _ in grads:
            p.grad = None  # A tensor with a gradient counts as training.
        try:
            with requires_grad_inverted(other):
                yield
        finally:
            for p, grad in grads:
                p.grad = grad


def newest_phase(optimizer: int, held: int, rank: int, size: int) -> Phase:
    """Returns the newest phase that `fits`; all ranks of a machine call this, and get the same."""
    return Phase(
        *of_first_rank(lambda: training_driver().drive(_newest(optimizer, held)), rank, size)
    )


def of_first_rank(find: Callable[[], Any], rank: int, size: int) -> Any:
    """Calls `find` on a machine's first rank, and returns its result on all, as JSON."""
    key = f"thinwire/first-rank/{next(_ASKED)}"
    if rank:
        # It may wait for another machine, and for longer than the store's timeout.
        pauses = doubling(0.005, 0.2)
        while not default_store().check([f"{key}/{rank}"]):
            REAL.sleep(next(pauses))
        told = default_store().get(f"{key}/{rank}")
        default_store().delete_key(f"{key}/{rank}")  # torchrun keeps its store over a restart.
        return json.loads(told)
    found = find()
    for other in range(1, size):
        default_store().set(f"{key}/{other}", json.dumps(found))
    return found


def has_rounds(optimizer: int, held: int) -> StoreCoroutine[bool]:
    """Returns whether this training's folder has a run for an optimizer's newest phase."""
    phase = yield from _newest(optimizer, held)
    return SETTINGS in (yield Names(phase.folder.lstrip("/")))


def discard_first_phase(optimizer: int) -> StoreCoroutine[None]:
    """Announces a second phase that begins at step 0, for a command that has started again."""
    first = yield from _read(optimizer, 0)
    yield from _announce((first or Phase(optimizer))._replace(number=1))


TRAFFIC = Traffic(bandwidth_limit())
"""What this process has exchanged with the run's store."""


@cache
def own_training() -> Training:
    """Returns which of its command's trainings this process runs."""
    channel = launcher_channel()
    if channel is None:
        return Training()
    machine = command_options()["join"]["machine"]
    finding = find_training(machine, checksum_of_arguments(sys.argv), last_finished(channel))
    return _lasting_driver("").drive(finding)


def open_driver(
    folder: str | None = None, follow: Follow | None = None, timeout: float = DEFAULT_STORE_TIMEOUT
) -> Driver:
    """Returns a new driver for a folder of the run's store; by default, for this training's."""
    if folder is None:
        folder = Phase(training=own_training().number).folder
    options = command_options()["join"]
    where = inside_place(options["where"], folder)
    is_own = options.get("listens", False)
    store = open_place(where, None, key_of_run(None), follow, TRAFFIC, is_own)
    return Driver(store, timeout, launcher_channel())


def training_driver() -> Driver:
    """Returns the driver for the small objects in this training's folder."""
    return _lasting_driver(Phase(training=own_training().number).folder)


@cache
def _lasting_driver(folder: str, offline_after: float = math.inf) -> Driver:
    driver = open_driver(folder)
    driver.offline_after = offline_after
    driver.has_joined = True  # The launcher has tried the store, so a refusal means expired keys.
    return driver


def _announce(phase: Phase) -> StoreCoroutine[None]:
    yield Create(
        f"machines/phases/{phase.optimizer}/{phase.number}", json.dumps(phase[:5]).encode()
    )


def _read(optimizer: int, number: int) -> StoreCoroutine[Phase | None]:
    text = yield from get(f"machines/phases/{optimizer}/{number}")
    return Phase(*json.loads(text)) if text else None


def _newest(optimizer: int, held: int) -> StoreCoroutine[Phase]:
    for number in numbers((yield Names(f"machines/phases/{optimizer}")))[::-1]:
        if (phase := (yield from _read(optimizer, number))) and phase.fits(held):
            return phase
    return Phase(optimizer)
