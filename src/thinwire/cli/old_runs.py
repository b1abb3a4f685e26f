"""Moves a run's folder aside, so that a new run can begin under its name."""

from __future__ import annotations

import errno
import os
import shutil
from contextlib import suppress
from pathlib import Path

from thinwire.base.files import PRIVATE, make_folder, write_durably
from thinwire.base.platforms import native
from thinwire.cli.listener_key import ADDRESS_FILE
from thinwire.coordination.machine.file_kinds import KEY_FILE
from thinwire.errors import ConfigError

OLD = ".old-"
"""Stands between a folder's name and the seed of the run that was moved."""
KEPT_FILES = (".gitignore", KEY_FILE, ADDRESS_FILE)
"""These belong to the listener, and not to one run."""


def set_aside(folder: Path, seed: int, key: Path | None = None) -> Path | None:
    """Renames a run's folder, and leaves one in its place that has only the invitation.

    Args:
        folder: holds the run.
        seed: the run's. It names the target, so of two machines only one can move this run.
        key: the key file that the next run needs.

    Returns:
        Where the run is now; None if that name is taken, as when another machine was quicker.

    Raises:
        ConfigError: the folder cannot be moved.
    """
    folder = folder.resolve()
    target = folder.with_name(f"{folder.name}{OLD}{seed:08x}")
    if Path.cwd().is_relative_to(folder):
        raise cannot_move(folder, "the command runs inside it")
    if key is not None and key.name != KEY_FILE and key.resolve().is_relative_to(folder):
        raise cannot_move(folder, "it holds the file of --key")
    try:
        native.rename_folder(folder, target)
    except OSError as error:
        if error.errno in (errno.ENOTEMPTY, errno.EEXIST, errno.ENOENT) and target.exists():
            return None
        raise cannot_move(folder, str(error.strerror)) from None
    try:
        make_folder(folder)
        with suppress(OSError):  # Some network disks have no modes.
            shutil.copymode(target, folder)
        for name in (each for each in KEPT_FILES if (target / each).exists()):
            write_durably(folder / name, (target / name).read_bytes(), PRIVATE)  # One is the key.
    except OSError as error:
        raise ConfigError(
            f"the old run is kept in {target}, but {folder} cannot be written: {error.strerror}. "
            "Name another folder with --join"
        ) from None
    return target


def cannot_move(place: Path | str, why: str) -> ConfigError:
    """Returns the error for a new experiment whose place keeps the old run."""
    return ConfigError(
        f"this is a new experiment, but the old run in {place} cannot be moved aside: {why}. Name "
        "another place with --join. To continue the old run, give the earlier command, or let the "
        "script load its checkpoint"
    )


def shortest(folder: Path) -> str:
    """Returns a folder as the user would type it."""
    with suppress(ValueError):  # No relative path leads to another drive.
        return min(os.path.relpath(folder), str(folder), key=len)
    return str(folder)
