"""Protects a machine's files from a script that fast-forwards to the run's step.

A late script *fast-forwards*: it runs the steps that the run has already taken, without training.
So the checkpoints that it writes meanwhile are wrong. It lists them in the folder that it shares
with its launcher; see sync/common/catch_up.py. They stay until the command has ended, since the
script may still rename, load or remove them. A `Backup` keeps its earlier files.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from thinwire.base.log import LOG
from thinwire.base.text import one_line
from thinwire.cli.old_runs import shortest
from thinwire.coordination.machine.backup import Backup
from thinwire.coordination.machine.channel import BACKUP, FIRST_STEP, PASSED, FolderChannel
from thinwire.coordination.machine.fast_forward import hidden_path, read_listing
from thinwire.coordination.machine.inputs import stamp_of

MAX_NAMED = 3


def back_up_files(channel: FolderChannel, machine: int, command: Sequence[str]) -> None:
    """Makes a backup before a command starts that may have to fast-forward."""
    for earlier in Backup.unfinished(machine):
        earlier.finish()
    channel.mark(BACKUP, str(Backup.create(machine, command).folder))


def clean_up_files(channel: FolderChannel, has_failed: bool = False) -> str:
    """Cleans up after a command. Returns the last line for the user if it has fast-forwarded."""
    _remove_fast_forward_files(channel.folder)
    backup = Backup(Path(channel.text_of(BACKUP))) if channel.has(BACKUP) else None
    if channel.has(PASSED):
        text = (
            f"this script has passed through {channel.text_of(PASSED)} without training, so its "
            "own scores and counters of those steps are not the run's"
        )
    elif has_failed and not channel.has(FIRST_STEP):  # Its next start may still fast-forward.
        text = "this script has ended before its first step"
    else:
        if backup is not None:
            backup.discard()
        return ""
    if backup is not None and (changed := backup.finish()):
        folder = one_line(shortest(backup.folder))
        return f"{text}. What it had written before to {_join_names(changed)} is kept in {folder}"
    return text if channel.has(PASSED) else ""


def _remove_fast_forward_files(channel_folder: Path) -> None:
    """Removes each listed file that the script has not written again, and each emptied folder.

    It also restores the earlier files that were only hidden when the script tried to remove them.
    """
    entries = read_listing(channel_folder)
    stamps = {entry.path: entry.stamp for entry in entries if not entry.is_hidden}
    removed: list[Path] = []
    for path in sorted(stamps, reverse=True):  # A folder comes after its files.
        with suppress(OSError):
            if os.path.isdir(path) and not os.path.islink(path):
                os.rmdir(path)
            # A script that was killed while it was behind has listed no stamps.
            elif stamps[path] in (None, stamp_of(path)):
                os.remove(path)
                removed.insert(0, Path(path))
    for true_path in (Path(entry.path) for entry in entries if entry.is_hidden):
        with suppress(OSError):
            if not true_path.exists():
                hidden_path(true_path).rename(true_path)
    if removed:
        LOG.info(
            "removed %s, which the script wrote while it only passed through those steps. The "
            "machines that trained them have the true files", _join_names(removed),
        )  # fmt: skip


def _join_names(paths: Sequence[Path]) -> str:
    names = ", ".join(one_line(shortest(path)) for path in paths[:MAX_NAMED])
    rest = len(paths) - MAX_NAMED
    return f"{names} and {rest} more" if rest > 0 else names
