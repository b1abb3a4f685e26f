"""This system's `ProcessTree`. Only a launcher needs it, so the package does not import it."""

from __future__ import annotations

import sys

if sys.platform == "win32":
    from thinwire.base.platforms.windows_tree import ProcessTree
else:
    from thinwire.base.platforms.posix_tree import ProcessTree

__all__ = ["ProcessTree"]
