"""Builds small projects in the working folder."""

import os
import subprocess
from pathlib import Path


def write(files: dict[str, str]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(text.encode())


def git(*words: str) -> str:
    settings = [
        "-c",
        "user.name=t",
        "-c",
        "user.email=t@example.org",
        "-c",
        "protocol.file.allow=always",
    ]
    return os.fsdecode(
        subprocess.check_output(["git", *settings, *words], stderr=subprocess.DEVNULL)
    )


def relative(paths) -> set[str]:
    return {Path(os.path.relpath(path)).as_posix() for path in paths}
