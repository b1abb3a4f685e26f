"""Which release this is, and with which others it can train.

The version names a commit by its day and its hash: 0.2.20261227+gac762224. It needs no tag and no
history, so every copy of one commit has the same: a clone, a shallow one, an archive, a wheel.
It is read at import, since an editable install changes with each `git pull`.

The build runs this file alone, so it imports nothing of thinwire.
"""

from __future__ import annotations

import subprocess
from datetime import datetime, timezone
from pathlib import Path

SERIES = "0.2"

COMPATIBILITY = 2
"""Workers and hubs train together if they have the same number, whatever their versions are.

Raise it when a change would let replicas of two releases drift apart: other frames, other
arithmetic, another order of messages, or a hub.proto that older hubs misread.
tests/golden/test_golden_compatibility.py ties it to the golden frames and results.
"""

ARCHIVED = "$Format:%ct %H$"
"""`git archive` writes the commit's time and hash here; see .gitattributes."""


def _find(source: Path) -> str:
    """Returns the version of the package that lies in the folder `source`."""
    commit = _head(source.parent / ".git") if source.name == "src" else ""
    seconds, _, name = (commit or ARCHIVED).partition(" ")
    if seconds.isdigit():
        return f"{SERIES}.{datetime.fromtimestamp(int(seconds), timezone.utc):%Y%m%d}+g{name[:8]}"
    # The build has written the version down: beside an installed wheel, or at an sdist's root.
    for file in (*source.glob("thinwire-*.dist-info/METADATA"), *source.parent.glob("PKG-INFO")):
        for line in file.read_text(encoding="utf-8").splitlines():
            if line.startswith("Version: "):
                return line.removeprefix("Version: ")
    return f"{SERIES}+unknown"


def _head(repository: Path) -> str:
    """Returns the time and hash of the commit that is checked out, or "" if git cannot tell."""
    if not repository.exists():
        return ""
    # Without --git-dir, git would follow $GIT_DIR, which hooks set to another repository.
    command = ["git", f"--git-dir={repository}", "log", "-1", "--no-show-signature"]
    try:
        found = subprocess.check_output([*command, "--format=%ct %H"], stderr=subprocess.DEVNULL)
    except (OSError, subprocess.CalledProcessError):
        return ""
    return found.decode().strip()


__version__ = _find(Path(__file__).resolve().parents[1])
"""The commit that this copy of thinwire is: its day and its hash, as in 0.2.20261227+gac762224."""
