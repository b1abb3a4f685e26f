"""Which release this is. Machines train together only if they have the same release.

The commit with the tag v0.3.0 has the version 0.3.0. Any other is named by the release that it
leads to, its day and its hash: 0.3.0.dev20270103+gac762224. That needs no history, so every copy of
one commit has the same version: a clone, a shallow one, an archive, a wheel.
It is read at import, since an editable install changes with each `git pull`.

The build runs this file alone, so it imports nothing of thinwire.
"""

from __future__ import annotations

import subprocess
from datetime import UTC, datetime
from pathlib import Path

RELEASE = "0.3.0"
"""The release that this commit is, or leads to.

Raise it in the first commit after a release's tag, so that later commits sort after that release.
tests/test_version.py fails until you do.
"""

COMPATIBILITY = 2
"""The generation of frames and arithmetic, in which two commits of one release may differ.

Raise it when a change would let their replicas drift apart: other frames, other arithmetic, another
order of messages, or a hub.proto that older hubs misread. A bucket's run stores it, too.
tests/compatibility/golden/test_golden_compatibility.py ties it to the golden frames and results.
"""

COMMIT_FORMAT = "%ct %H %(describe:tags=true,match=v[0-9]*)"
"""Asks git for a commit's time, hash and tag. Before 2.35, git does not fill in the tag."""

ARCHIVED = "$Format:%ct %H %(describe:tags=true,match=v[0-9]*)$"
"""`git archive` writes the same here; see .gitattributes."""


def release_of(version: str) -> str:
    """Returns the release that a version is, or leads to.

    Example:
        >>> release_of("0.3.0.dev20270103+gac762224"), release_of("0.3.0")
        ('0.3.0', '0.3.0')
    """
    return version.partition(".dev")[0]


def _find(source: Path) -> str:
    """Returns the version of the package that lies in the folder `source`."""
    commit = _head(source.parent / ".git") if source.name == "src" else ""
    seconds, _, names = (commit or ARCHIVED).partition(" ")
    if seconds.isdigit():
        name, _, tag = names.partition(" ")
        if tag == f"v{RELEASE}":
            return RELEASE
        day = datetime.fromtimestamp(int(seconds), UTC)
        return f"{RELEASE}.dev{day:%Y%m%d}+g{name[:8]}"
    # The build has written the version down: beside an installed wheel, or at an sdist's root.
    for file in (*source.glob("thinwire-*.dist-info/METADATA"), *source.parent.glob("PKG-INFO")):
        for line in file.read_text(encoding="utf-8").splitlines():
            if line.startswith("Version: "):
                return line.removeprefix("Version: ")
    return f"{RELEASE}.dev0+unknown"


def _head(repository: Path) -> str:
    """Returns the commit that is checked out, in `COMMIT_FORMAT`, or "" if git cannot tell."""
    if not repository.exists():
        return ""
    # Without --git-dir, git would follow $GIT_DIR, which hooks set to another repository.
    command = ["git", f"--git-dir={repository}", "log", "-1", "--no-show-signature"]
    command.append(f"--format={COMMIT_FORMAT}")
    try:
        found = subprocess.check_output(command, stderr=subprocess.DEVNULL)
    except (OSError, subprocess.CalledProcessError):
        return ""
    return found.decode(errors="replace").strip()


__version__ = _find(Path(__file__).resolve().parents[1])
"""The version of this copy of thinwire, such as 0.3.0.

Between releases it also has the day and the hash of the commit, as in 0.3.0.dev20270103+gac762224.
"""
