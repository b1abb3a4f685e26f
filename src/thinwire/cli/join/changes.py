"""Remembers the inputs with which a command has trained, and finds one that has changed since.

The script reports its inputs at its first step; see coordination/machine/inputs.py. When the
command ends, the launcher stores an `InputRecord` of them as `machines/inputs/MACHINE`.
The next start compares with that record, since a changed input may begin a new experiment.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from isal.isal_zlib import crc32

from thinwire.base.text import one_line
from thinwire.cli.join.host import RunProgress
from thinwire.cli.old_runs import shortest
from thinwire.coordination.machine.channel import INPUTS, SAVED
from thinwire.coordination.machine.inputs import Inputs, stamp_of

MAX_HASHED_BYTES = 1 << 28
"""The smallest files are known by their content, up to this total. Copying them changes nothing."""


class InputRecord(NamedTuple):
    """The inputs with which a command has trained.

    Args:
        stamps: the `stamp_of` each file and folder (a digest of sizes and times), by its path.
        checksums: the checksum of the content of some of those files.
        variables: a short checksum of each environment variable that the script's source reads.
        saved: the last file in which the script has saved its model; "" if there is none.
    """

    stamps: Mapping[str, str]
    checksums: Mapping[str, int]
    variables: Mapping[str, int]
    saved: str


def record_inputs(channel_folder: Path) -> bytes:
    """Returns the `InputRecord` of a command that has just ended; empty if it has not trained."""
    reports = []
    saved = ""
    with suppress(OSError, ValueError, TypeError):
        for file in channel_folder.glob(f"{INPUTS}.*"):
            reports.append(Inputs(*json.loads(file.read_bytes())))
        saved = json.loads((channel_folder / SAVED).read_bytes())
    stamps = {}
    unchanged = []
    for inputs in reports:
        for path, stamp in inputs.stamps.items():
            if stamp_of(path) == stamp:
                stamps[path] = stamp
                if os.path.isfile(path):
                    unchanged.append(path)
            # A path that changed during training keeps its old stamp, so the next start notices.
            # But the script itself fills folders, and replaces the checkpoints that it resumes.
            elif not (inputs.has_resumed or os.path.isdir(path) or path == saved):
                stamps[path] = stamp
    checksums = {}
    hashed_bytes = 0
    with suppress(OSError):
        for path in sorted(unchanged, key=os.path.getsize):
            hashed_bytes += os.path.getsize(path)
            if hashed_bytes <= MAX_HASHED_BYTES:
                checksums[path] = crc32(Path(path).read_bytes())
    variables = {name: _checksum_of(name) for inputs in reports for name in inputs.variables}
    record = InputRecord(stamps, checksums, variables, saved if os.path.exists(saved) else "")
    return json.dumps(record).encode() if reports else b""


def changed_input(stored: bytes, progress: RunProgress) -> str:
    """Describes one input that differs from a stored `InputRecord`; "" if none does.

    Args:
        stored: the result of `record_inputs`.
        progress: until the training has finished, the user may set a variable to resume it, and
            may delete its checkpoints. A scheduler's job may move its output afterwards.
    """
    with suppress(ValueError, TypeError, AttributeError):
        record = InputRecord(*json.loads(stored))
        for path, stamp in record.stamps.items():
            if _has_changed(path, stamp, record.checksums.get(path)):
                return f"{one_line(shortest(Path(path)))} has changed"
        if progress == "unfinished":
            return ""
        for name, checksum in record.variables.items():
            if _checksum_of(name) != checksum:
                return f"the variable {one_line(name)} has changed"
        if progress == "finished" and record.saved and not os.path.exists(record.saved):
            return f"{one_line(shortest(Path(record.saved)))} is gone"
    return ""


def lacks_checkpoint(stored: bytes) -> bool:
    """Returns whether a stored `InputRecord` shows that the command has no file to resume from."""
    with suppress(ValueError, TypeError):
        return not os.path.exists(InputRecord(*json.loads(stored)).saved)
    return False


def _has_changed(path: str, stamp: str, checksum: int | None) -> bool:
    # A missing input was temporary, or the script fetches it again.
    if stamp_of(path) in ("", stamp):
        return False
    with suppress(OSError):
        if checksum is not None and os.path.getsize(path) <= MAX_HASHED_BYTES:
            return crc32(Path(path).read_bytes()) != checksum
    return True


def _checksum_of(variable: str) -> int:
    """Returns a checksum of a variable's value that is too short to reveal a token."""
    return crc32(ascii(os.environ.get(variable)).encode()) & 0xFFFF
