"""Snapshots: everything that a run needs to resume, in one file per rank.

There is no manifest. Each rank offers the files that it sees, and the newest round wins, so the
code treats a shared folder and a disk in each machine alike. Each file names the job that wrote it:
files of two jobs never form one set, even if they have the same step.
"""

from thinwire.snapshots.draws import Draws
from thinwire.snapshots.keeper import Resumed, Snapshots
from thinwire.snapshots.loader import ResumableLoader

__all__ = ["Draws", "ResumableLoader", "Resumed", "Snapshots"]
