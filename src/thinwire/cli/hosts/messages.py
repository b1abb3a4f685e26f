"""The messages between `RemoteHost` and its agent: one line of JSON each, in this order.

    agent    `Greeting`
    here     `Survey`
    agent    `Inventory`
    here     `Transfer`, followed by a tar archive
    agent    `Ready`
    here     any number of `Echo`, each followed by bytes, and answered by an `Echo` and bytes
    here     `Start`
    here     `Stop`, or the end of the input

"Here" is the machine with `--hosts`, and the agent is the process that `ssh` runs on a host.
After `Start`, the agent's output is that of its command.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import IO, NamedTuple

MARK = b"thinwire-host: "
"""Begins each message, since a host's shell may print other lines when the user logs in."""
Stamp = Sequence[int]
"""A file's size, and its time in nanoseconds."""


class Greeting(NamedTuple):
    """The agent's version, and the path of its `thinwire`. This message must never change."""

    version: str
    program: str


class Survey(NamedTuple):
    """Asks for the files and paths that a host lacks.

    Args:
        folder: the name of the host's copy of the working folder.
        files: the `Stamp` of each file that the copy must have.
        paths: other paths that must exist on the host.
        program: the command's program, which must be found on the host; "" if it is in `files`.
    """

    folder: str
    files: Mapping[str, Stamp]
    paths: Sequence[str]
    program: str


class Inventory(NamedTuple):
    """Answers a `Survey`.

    Args:
        folder: the absolute path of the copy.
        wanted: the files that the copy lacks, or that have another stamp there.
        unlisted_paths: paths in the copy that the survey has not listed.
        missing: the survey's `paths` that do not exist.
        has_program: whether the program was found.
    """

    folder: str
    wanted: Sequence[str]
    unlisted_paths: Sequence[str]
    missing: Sequence[str]
    has_program: bool


class Transfer(NamedTuple):
    """Announces the wanted files. The host must set aside `removed_paths`."""

    removed_paths: Sequence[str]


class Ready(NamedTuple):
    """Confirms a `Transfer`. `old_folder` now has its removed paths."""

    old_folder: str


class Echo(NamedTuple):
    """Times the link: `size` bytes follow, and the answer must have `answer_size` bytes."""

    size: int
    answer_size: int = 0


class Start(NamedTuple):
    """The arguments of `thinwire`, and the environment variables to add."""

    arguments: Sequence[str]
    variables: Mapping[str, str]


class Stop(NamedTuple):
    """Interrupts the command, as Ctrl-C would."""


class Failure(NamedTuple):
    """Replaces any answer of the agent, and says why it cannot continue."""

    reason: str


Message = Greeting | Survey | Inventory | Transfer | Ready | Echo | Start | Stop | Failure
_KINDS = {kind.__name__: kind for kind in Message.__args__}


def write_message(stream: IO[bytes], message: Message, data: bytes = b"") -> None:
    """Sends a message, and the bytes that follow it."""
    stream.write(MARK + json.dumps([type(message).__name__, *message]).encode() + b"\n" + data)
    stream.flush()


def read_message(stream: IO[bytes]) -> Message | None:
    """Returns the next message, and skips whatever precedes it; None at the end of the stream."""
    for line in stream:
        if text := line.partition(MARK)[2]:
            kind, *fields = json.loads(text)
            message: Message = _KINDS[kind](*fields)
            return message
    return None
