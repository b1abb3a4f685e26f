"""The channel from this process to its machine's launcher."""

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
