"""Removes the files that a script has created while it fast-forwarded to the run's step.

A late script *fast-forwards*: it runs the steps that the run has already taken, without training.
So the checkpoints that it writes meanwhile are wrong. It lists them in the folder that it shares
with its launcher; see sync/common/catch_up.py. They stay until the command has ended, since the
script may still rename, load or remove them.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from thinwire.base.log import LOG
from thinwire.base.text import one_line
from thinwire.cli.old_runs import shortest
from thinwire.coordination.machine.fast_forward import hidden_path, read_listing
from thinwire.coordination.machine.inputs import stamp_of

MAX_NAMED = 3


def remove_fast_forward_files(channel_folder: Path) -> None:
    """Removes each listed file that the script has not written again, and each emptied folder.

    It also restores the earlier files that were only hidden when the script tried to remove them.
    """
    entries = read_listing(channel_folder)
    stamps = {entry.path: entry.stamp for entry in entries if not entry.is_hidden}
    removed: list[str] = []
    for path in sorted(stamps, reverse=True):  # A folder comes after its files.
        with suppress(OSError):
            if os.path.isdir(path) and not os.path.islink(path):
                os.rmdir(path)
            # A script that was killed while it was behind has listed no stamps.
            elif stamps[path] in (None, stamp_of(path)):
                os.remove(path)
                removed.insert(0, one_line(shortest(Path(path))))
    for true_path in (Path(entry.path) for entry in entries if entry.is_hidden):
        with suppress(OSError):
            if not true_path.exists():
                hidden_path(true_path).rename(true_path)
    if removed:
        rest = len(removed) - MAX_NAMED
        LOG.info(
            "removed %s%s, which the script wrote while it only passed through those steps. The "
            "machines that trained them have the true files",
            ", ".join(removed[:MAX_NAMED]), f" and {rest} more" if rest > 0 else "",
        )  # fmt: skip
