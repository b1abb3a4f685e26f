"""Names a process by its place below the command, for a seed that is equal on all machines.

A rank goes by its number. A helper that a script starts, such as a simulator, inherits that number,
and needs other random numbers all the same. So it adds which of its parent's helpers it is.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import sys
from contextlib import suppress
from pathlib import Path

from thinwire.script.join_mode.launcher import launcher_channel

PARENT = "THINWIRE_PARENT"
"""Has the process id, the rank's variables and the name of the nearest ancestor with a seed."""
LAUNCHERS = ("accelerate", "accelerate-launch", "accelerate.commands.launch", "trl")
"""These start a single rank without any variable that would say so."""


def name_of_process() -> str:
    """Returns this process's name, and leaves it to the processes that it starts."""
    variables = [os.environ.get(each) for each in ("RANK", "LOCAL_RANK")]
    name = os.environ.get("RANK") or "0"
    pid, inherited, parent = json.loads(os.environ.get(PARENT, "[0, null, null]"))
    spawned = multiprocessing.current_process().name
    if spawned != "MainProcess":
        name = f"{name}/{spawned}" if os.environ.get("RANK") else spawned
    elif inherited == variables:
        name = parent if pid == os.getpid() else f"{parent}/{_count_helper_of(pid)}"
    if not any(Path(word).name in LAUNCHERS for word in sys.orig_argv[:3]):
        os.environ[PARENT] = json.dumps([os.getpid(), variables, name])
    return name


def _count_helper_of(parent: int) -> int:
    """Returns how many helpers a process has started, with this one."""
    channel = launcher_channel()
    if channel is not None:
        with suppress(OSError), open(channel.folder / f"helpers.{parent}", "ab", 0) as file:
            file.write(b".")
            return file.tell()
    return os.getpid()
