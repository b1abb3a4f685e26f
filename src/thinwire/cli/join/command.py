"""Hashes and redacts command lines, and reads the errors that a command's processes have left.

A command line may contain access tokens, so it is never stored or shown.

The errors are in the folder that the launcher shares with its command. There, a process creates
`trains.PID` when it begins to train, and `error.PID` if it ends with an error.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from thinwire.base.location import HIDDEN
from thinwire.cli.join.sources import SOURCE_SUFFIXES, command_sources, read_source

MIN_SECRET_LENGTH = 6
"""A word with fewer characters is not treated as a secret."""
_SECRET_VARIABLE = re.compile("SECRET|PASS|TOKEN|KEY|CREDENTIAL|AUTH", re.IGNORECASE)
_SECRET_IN_URL = re.compile(r"(?<=://)[^/\s]+(?=@)|(?<=\?)\w+=\S+")


def checksum(command: list[str], seed: int) -> int:
    """Returns a positive 16-bit hash of the command, which is too short to reveal a token."""
    return 1 + int.from_bytes(digest(command, seed)[:2], "little")


def checksum_of_experiment(command: list[str], options: list[str], seed: int) -> int:
    """Like `checksum`, but also hashes thinwire's options and the script's local imports.

    The result is larger than any value of `checksum`, so the two kinds cannot be confused.
    """
    hasher = hashlib.sha256(repr((seed, command, options)).encode(errors="replace"))
    for source in command_sources(command):
        hasher.update(source)
    return (2 << 16) + int.from_bytes(hasher.digest()[:2], "little")


def digest(command: list[str], seed: int) -> bytes:
    """Returns a hash of the command, of the source files that it names, and of a seed."""
    hasher = hashlib.sha256(repr((seed, command)).encode(errors="replace"))
    for file in (Path(word) for word in command if word.endswith(SOURCE_SUFFIXES)):
        hasher.update(read_source(file) or b"")
    return hasher.digest()


def redact_secrets(text: str, command: list[str], environment: Mapping[str, str]) -> str:
    """Redacts the command's arguments and secret environment variables from an error's text.

    Example:
        >>> redact_secrets("401 for hf_abcdef", ["sh", "-c", "train --token hf_abcdef"], {})
        '401 for ***'
    """
    words = [word.strip("'\";") for argument in command for word in argument.split()]
    # Inside a shell's command string, only a value can be a token. A value follows an option or an
    # equals sign, or contains a digit.
    values = [word for option, word in pairwise(words) if option.startswith("-") and option != "-c"]
    values += [word.partition("=")[2].strip("'\"") for word in words]
    values += [word for word in words if re.search(r"\d", word)]
    variables = [value for name, value in environment.items() if _SECRET_VARIABLE.search(name)]
    # Replace the longest secrets first, since a secret may contain a shorter one.
    for secret in sorted({*command, *values, *variables}, key=len, reverse=True):
        if len(secret) >= MIN_SECRET_LENGTH:
            text = text.replace(secret, HIDDEN)
    return _SECRET_IN_URL.sub(HIDDEN, text)


def training_has_failed(folder: Path) -> bool:
    """Returns whether a training process has exited with an error, and none has started since."""
    with suppress(OSError):
        trainer_files = list(folder.glob("trains.*"))
        last_start = max((file.stat().st_mtime for file in trainer_files), default=0.0)
        error_files = (file.with_stem("error") for file in trainer_files)
        return any(file.exists() and file.stat().st_mtime >= last_start for file in error_files)
    return False


def read_error(folder: Path) -> str:
    """Returns the error with which the command's processes have exited; "" if they left none."""
    with suppress(OSError):
        files = sorted((file.stat().st_mtime, file) for file in folder.glob("error.*"))
        # A rank fails first and its launcher afterwards, so the earliest error is the cause. But an
        # error more than a minute before the last one did not end the command.
        for modified, file in files:
            last_modified, _ = files[-1]
            if modified > last_modified - 60:
                return " ".join(os.fsdecode(file.read_bytes()).split())
    return ""
