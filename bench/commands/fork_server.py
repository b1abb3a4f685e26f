"""Makes the server of `ForkingLauncher.fork_from_server` end quietly if its launcher is killed.

Only that server imports this module: multiprocessing has no other way to set it up.
"""

from __future__ import annotations

import sys
from types import TracebackType


def _report(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    # EOFError: the launcher died while it asked for a process. Errors of a job do not come here.
    if kind is not EOFError:
        sys.__excepthook__(kind, error, trace)


sys.excepthook = _report
