"""Lists the files that a script writes while it fast-forwards, for its launcher to clean up.

A late script *fast-forwards*: it runs the steps that the run has already taken, without training.
What it saves meanwhile is not a *true* file, since the weights are not those of that step.

Each entry is a small file in the folder that the script shares with its launcher (the `Channel`),
so it survives if the script is killed, and is cheap to add.
See sync/common/held_output.py and cli/join/fast_forward.py.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple

from thinwire.coordination.machine.channel import BEHIND, Channel

_NUMBERS = count()


class FastForwardPath(NamedTuple):
    """One entry of the list. A later entry for the same path replaces an earlier one.

    Args:
        path: the absolute path.
        stamp: the file's stamp when the script had caught up; None before that.
        is_hidden: whether this was a true file, which is now at its `hidden_path`.
    """

    path: str
    stamp: str | None = None
    is_hidden: bool = False


class FastForwardListing:
    """Adds entries to the list in a channel."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel

    def add(self, path: Path, stamp: str | None = None) -> None:
        """Lists a path that the script has created."""
        self._mark(FastForwardPath(str(path), stamp))

    def add_hidden(self, path: Path) -> None:
        """Lists a true file that is about to be hidden, since the script insists on its removal."""
        self._mark(FastForwardPath(str(path), is_hidden=True))

    def _mark(self, entry: FastForwardPath) -> None:
        self._channel.mark(f"{BEHIND}.{os.getpid()}.{next(_NUMBERS):09}", json.dumps(entry))


def hidden_path(path: Path) -> Path:
    """Returns where a true file waits until the launcher restores it."""
    return path.with_name(f".thinwire-kept-{path.name}")


def read_listing(channel_folder: Path) -> list[FastForwardPath]:
    """Returns the entries of a channel's list, in the order in which each process added them."""
    entries = []
    for file in sorted(channel_folder.glob(f"{BEHIND}.*")):
        with suppress(OSError, ValueError, TypeError):
            entries.append(FastForwardPath(*json.loads(file.read_bytes())))
    return entries
