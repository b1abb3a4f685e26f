"""Starts the command of numbered machines again with shards, if split steps turn out not to work.

Some reasons against splitting show only in the first passes, when the script has long computed its
schedule from `len(loader)`. Shards would change that length. But nothing has trained yet, so the
launcher can start the command again.

The run's first plan is the decision. A machine stores one with shares at its first step, or one
without when it finds such a reason. Only one can be created, and all machines follow it.
After that step, only a vote of all machines can replace it; see gain.py.
"""

from __future__ import annotations

from typing import NoReturn

from thinwire.base.system import REAL
from thinwire.bucket.calls import unless_stopped
from thinwire.errors import ConfigError
from thinwire.script.joined.channel import RESTART, launcher_channel
from thinwire.script.joined.data.loaders import MachineData
from thinwire.script.joined.machine import initial_plans
from thinwire.script.joined.phases import own_training, training_driver
from thinwire.script.joined.speeds.first import store_plans
from thinwire.script.joined.split.cuts import Cut
from thinwire.script.joined.split.vote import cast_vote

RESTART_TIMEOUT = 60.0
"""Seconds in which the launcher ends this process."""


def can_restart() -> bool:
    """Returns whether a launcher can restart the command, and would repeat no earlier training."""
    return launcher_channel() is not None and not own_training().number


def fall_back(data: MachineData, why: str) -> None:
    """Has the command start again with shards; returns only if it is too late for that."""
    if not can_restart():
        return
    choice = initial_plans(data, data.first_shapes, Cut("nothing", why=why))
    if not choice.plans[0].shares:
        _restart()


def confirm_split(data: MachineData) -> None:
    """Makes split steps the run's choice, unless this machine or another has found a reason."""
    splitter = data.splitter
    if splitter.fall_back is None or not data.plans[0].shares:
        return
    # The model may have been built after the machines chose what to split.
    cuts = [each.cut for each in data.open_passes() if each.cut is not None]
    if cuts and all(cut.unit == "nothing" for cut in cuts):
        splitter.fall_back(cuts[0].why)
    splitter.fall_back = None
    plans = training_driver().drive(store_plans(data.plans[:1], data.work()))
    if not plans[0].shares:
        _restart()


def vote_on_restart(data: MachineData, optimizers: int) -> None:
    """Offers to restart so many optimizers, or vetoes with 0; returns unless all machines agree."""
    if (channel := launcher_channel()) is not None and channel.is_stopping():
        optimizers = 0  # The script may be about to save.
    if training_driver().drive(unless_stopped(cast_vote(data.machine, data.machines, optimizers))):
        _restart()


def _restart() -> NoReturn:
    # The script could catch an error, and save a checkpoint that its next start would load.
    if (channel := launcher_channel()) is not None:
        channel.mark(RESTART)
        REAL.sleep(RESTART_TIMEOUT)
    raise ConfigError(
        "this run's steps cannot be split, so its machines shard their data. That changes the "
        "length of an epoch: run the same command again"
    )
