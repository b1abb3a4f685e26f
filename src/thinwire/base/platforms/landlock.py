"""Runs a command that may write only inside some folders. Linux enforces that, with Landlock.

Landlock needs no privileges, and follows links, so no path that a program computes gets past it.
This file is also the program that applies the rules, so it imports only the standard library.
"""

from __future__ import annotations

import ctypes
import os
import signal
import struct
import sys
from collections.abc import Sequence
from pathlib import Path

_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
"""The numbers of the system calls, which are the same on all processors."""
_ASK_FOR_VERSION = 1
_MIN_VERSION = 3
"""Earlier versions, before Linux 6.2, let a program truncate any file."""
_RULE_PATH_BENEATH = 1
_WRITE_FILE = 1 << 1
_CHANGE_FOLDER = sum(1 << bit for bit in range(4, 14))
"""The rights to remove, create and move a folder's entries, of any type."""
_TRUNCATE = 1 << 14
_WRITES = _WRITE_FILE | _CHANGE_FOLDER | _TRUNCATE
_SET_NO_NEW_PRIVS = 38


def confined_command(command: Sequence[str], folders: Sequence[Path]) -> list[str]:
    """Returns a command that can write only inside those of some folders that exist."""
    return [sys.executable, "-I", "-S", __file__, *map(str, folders), "--", *command]


def can_confine() -> bool:
    """Returns whether `confined_command` works on this machine."""
    if sys.platform != "linux":
        return False
    version: int = ctypes.CDLL(None).syscall(_CREATE_RULESET, None, 0, _ASK_FOR_VERSION)
    return version >= _MIN_VERSION


if sys.platform == "linux":

    def _checked(result: int) -> int:
        if result < 0:
            sys.exit(f"thinwire: cannot confine the command: {os.strerror(ctypes.get_errno())}")
        return result

    def _main(*words: str) -> None:
        separator = words.index("--")
        libc = ctypes.CDLL(None, use_errno=True)
        handled = struct.pack("=Q", _WRITES)
        ruleset = _checked(libc.syscall(_CREATE_RULESET, handled, len(handled), 0))
        for folder in filter(os.path.isdir, words[:separator]):
            rule = struct.pack("=Qi", _WRITES, os.open(folder, os.O_PATH))
            _checked(libc.syscall(_ADD_RULE, ruleset, _RULE_PATH_BENEATH, rule, 0))
        _checked(libc.prctl(_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
        _checked(libc.syscall(_RESTRICT_SELF, ruleset, 0))
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        command = words[separator + 1 :]
        os.execv(command[0], command)

    if __name__ == "__main__":
        _main(*sys.argv[1:])
