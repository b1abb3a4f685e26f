"""Names a process by its place in the process tree, to derive a seed that all machines share.

A rank is named by its number. A helper process that a script starts, such as a simulator, inherits
that number but needs different random numbers. So its name also includes its index among the
helpers of its parent.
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
"""The environment variable with the pid, rank variables and name of the nearest seeded ancestor."""
LAUNCHERS = ("accelerate", "accelerate-launch", "accelerate.commands.launch", "trl")
"""Launchers that start a single rank without setting any rank variable."""


def name_of_process() -> str:
    """Returns this process's name, and exports it to child processes through the environment."""
    variables = [os.environ.get(variable) for variable in ("RANK", "LOCAL_RANK")]
    name = os.environ.get("RANK") or "0"
    pid, inherited, parent = json.loads(os.environ.get(PARENT, "[0, null, null]"))
    spawned = multiprocessing.current_process().name
    if spawned != "MainProcess":  # `multiprocessing` has numbered this process already.
        name = f"{name}/{spawned}" if os.environ.get("RANK") else spawned
    elif inherited == variables:  # Not a new rank, but a helper or the ancestor itself.
        name = parent if pid == os.getpid() else f"{parent}/{_helper_index(pid)}"
    if not any(Path(word).name in LAUNCHERS for word in sys.orig_argv[:3]):
        os.environ[PARENT] = json.dumps([os.getpid(), variables, name])
    return name


def _helper_index(parent: int) -> int:
    """Returns how many helpers a process has started, including the current process."""
    channel = launcher_channel()
    if channel is not None:
        with suppress(OSError), open(channel.folder / f"helpers.{parent}", "ab", 0) as file:
            file.write(b".")  # Each helper appends one byte, so the offset is its number.
            return file.tell()
    return os.getpid()
