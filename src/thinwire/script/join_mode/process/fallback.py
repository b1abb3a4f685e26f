"""Restarts the command with sharded data, if split steps turn out not to work.

With *split* steps each machine computes a part of every batch. With *sharded* data (a `Cut` with
the unit "batch") each takes whole steps on its own batches.

Some reasons against splitting show only in the first passes, when the script has long computed its
schedule from `len(loader)`. Shards would change that length. But nothing has trained yet, so the
launcher can start the command again.

The run's first plan records the decision. A machine stores a plan that splits steps at its first
step, or a plan that does not when it finds such a reason. Only one first plan can be created, and
all machines follow it.
"""

from __future__ import annotations

from typing import NoReturn

from thinwire.base.system import REAL
from thinwire.coordination.machine.channel import RESTART
from thinwire.coordination.plans.cut import Cut
from thinwire.coordination.plans.stored import read_plans, store_plans
from thinwire.errors import ConfigError
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.launcher import launcher_channel
from thinwire.script.join_mode.process.machine import initial_plans
from thinwire.script.join_mode.process.store import own_training, training_driver

RESTART_TIMEOUT = 60.0
"""How many seconds to wait for the launcher to end this process."""


def _can_restart() -> bool:
    """Returns whether a launcher can restart the command, and would repeat no earlier training."""
    return launcher_channel() is not None and not own_training().number


def fall_back(data: MachineData, reason: str) -> None:
    """Restarts the command with sharded data; returns only if it is too late for that."""
    if not _can_restart():
        return
    choice = initial_plans(data, data.first_shapes, Cut("batch", reason=reason))
    if not choice.plans[0].splits_steps:
        _restart()


def confirm_split(data: MachineData) -> None:
    """Commits the run to split steps, unless any machine has found a reason against them."""
    splitter = data.splitter
    if splitter.fall_back is None or not data.plans[0].splits_steps:
        return
    # The model may have been built after the machines chose what to split.
    cuts = [open_sweep.cut for open_sweep in data.open_sweeps() if open_sweep.cut is not None]
    if cuts and all(cut.unit == "batch" for cut in cuts):
        splitter.fall_back(cuts[0].reason)
    splitter.fall_back = None
    drive = training_driver().drive
    # Another machine may have stored its plan first, so read back the one that counts.
    drive(store_plans(data.plans[:1]))
    if not drive(read_plans(data.work()))[0].splits_steps:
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
