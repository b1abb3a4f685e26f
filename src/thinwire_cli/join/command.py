"""Compares command lines, and hides them: they may hold tokens, so none is stored or shown."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from thinwire.base.location import HIDDEN

SOURCES, LARGEST = (".py", ".sh", ".yaml", ".yml", ".toml", ".json"), 1 << 20
"""Files of these kinds, up to so many bytes, count as a part of the command that names them."""
SHORTEST = 6
"""Characters of the shortest word that may be a secret."""
_SECRET = re.compile("SECRET|PASS|TOKEN|KEY|CREDENTIAL|AUTH", re.IGNORECASE)
_IN_URL = re.compile(r"(?<=://)[^/\s]+(?=@)|(?<=\?)\w+=\S+")


def checksum(command: list[str], seed: int) -> int:
    """Returns a number above 0 that changes with the command; too short to find a token by."""
    return 1 + int.from_bytes(digest(command, seed)[:2], "little")


def digest(command: list[str], seed: int) -> bytes:
    """Returns bytes that change with the command, the files that it names, and a number."""
    hashed = hashlib.sha256(repr((seed, command)).encode(errors="replace"))
    for file in (Path(word) for word in command if word.endswith(SOURCES)):
        with suppress(OSError, ValueError):
            if file.is_file() and file.stat().st_size <= LARGEST:
                hashed.update(file.read_bytes())
    return hashed.digest()


def without_secrets(text: str, command: list[str], environment: Mapping[str, str]) -> str:
    """Returns an error's text without the command's arguments, and without secret variables.

    Example:
        >>> without_secrets("401 for hf_abcdef", ["sh", "-c", "train --token hf_abcdef"], {})
        '401 for ***'
    """
    pieces = [piece.strip("'\";") for word in command for piece in word.split()]
    # Inside a shell's line, only a value can be a token: it follows an option, or has a digit.
    values = [b for a, b in pairwise(pieces) if a.startswith("-") and a != "-c"]
    values += [piece.partition("=")[2].strip("'\"") for piece in pieces]
    values += [piece for piece in pieces if re.search(r"\d", piece)]
    secrets = [value for name, value in environment.items() if _SECRET.search(name)]
    for word in sorted({*command, *values, *secrets}, key=len, reverse=True):
        text = text.replace(word, HIDDEN) if len(word) >= SHORTEST else text
    return _IN_URL.sub(HIDDEN, text)


def training_has_failed(folder: Path) -> bool:
    """Returns whether a process that trained has ended with an error, and none has begun since."""
    with suppress(OSError):
        trainers = list(folder.glob("trains.*"))
        began = max((file.stat().st_mtime for file in trainers), default=0.0)
        errors = (file.with_stem("error") for file in trainers)
        return any(file.exists() and file.stat().st_mtime >= began for file in errors)
    return False


def error_in(folder: Path) -> str:
    """Returns the error with which the command's processes have ended; "" if they left none."""
    with suppress(OSError):
        files = sorted((file.stat().st_mtime, file) for file in folder.glob("error.*"))
        # A rank fails first, and then its launcher. A much earlier error has ended nothing.
        for _, file in (each for each in files if each[0] > files[-1][0] - 60):
            return " ".join(os.fsdecode(file.read_bytes()).split())
    return ""
