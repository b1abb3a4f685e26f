"""The channel from this process to its machine's launcher.

The *launcher* is the `thinwire run` process that has started the script, and that sends the
machine's heartbeats. The *channel* is a private folder in which the two leave messages for each
other; see coordination/machine/channel.py.
"""

from __future__ import annotations

import os
from functools import cache
from pathlib import Path

from thinwire.base.command import command_options
from thinwire.coordination.machine.polled import PolledChannel


@cache
def launcher_channel() -> PolledChannel | None:
    """Returns the channel to the launcher, or None if it runs on another host, as with srun."""
    folder = command_options()["join"].get("launcher")
    return PolledChannel(Path(folder)) if folder and os.path.isdir(folder) else None
