"""Waits at the script's first step while a launcher decides whether this is a new experiment.

If the user has changed the command, it may either continue the stored run or begin a new one, which
is called a new *experiment*. That depends on whether the script has loaded a checkpoint, which is
known only at its first step. cli/join/experiment.py is the launcher's side.
"""

from __future__ import annotations

from thinwire.base.system import REAL
from thinwire.coordination.machine.channel import FIRST_STEP, UNDECIDED
from thinwire.script.join_mode.launcher import launcher_channel
from thinwire.script.join_mode.process.machine import own_ranks

POLL_INTERVAL = 0.05


def confirm_run(script_steps: int) -> None:
    """Returns if the script belongs to this run; otherwise its launcher ends this process."""
    channel = launcher_channel()
    # The other ranks wait for rank 0 before they train.
    if channel is None or own_ranks()[0] != 0 or channel.has(FIRST_STEP):
        return
    channel.mark(FIRST_STEP, str(script_steps))
    while channel.has(UNDECIDED) and not channel.is_stopping():
        REAL.sleep(POLL_INTERVAL)
