"""The messages between `RemoteHost` and its agent: one line of JSON each, in this order.

    shell    `LoggedIn`
    agent    `Greeting`
    here     `Survey`
    agent    `Inventory`
    here     `Compare`, answered by `Gathered` with the wanted files among them
    here     `Transfer`, followed by a tar archive
    agent    `Ready`
    here     any number of `Echo`, each followed by bytes, and answered by an `Echo` and bytes
    here     for a job, `Reach` and then `Examine`, each followed by `Gathered` in turns
    here     `Start`
    here     `Stop`, or the end of the input

"Here" is the machine with `--hosts`, and the agent is the process that `ssh` runs on a host.
After `Start`, the agent's output is that of its command.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import IO, Any, NamedTuple

MARK = b"thinwire-host: "
"""Begins each message, since a host's shell may print other lines when the user logs in."""
Stamp = Sequence[int]
"""A file's size, and its time in nanoseconds."""


class LoggedIn(NamedTuple):
    """Says that the host's shell runs commands. The agent may still take a while to start."""


class Greeting(NamedTuple):
    """The agent's version, and the path of its `thinwire`. This message must never change."""

    version: str
    program: str


class Contents(NamedTuple):
    """What a host's copy must have. Each path is relative to the copy.

    Args:
        files: the `Stamp` of each file.
        folders: the folders.
        links: the target of each link.
    """

    files: Mapping[str, Stamp]
    folders: Sequence[str]
    links: Mapping[str, str]


class Survey(NamedTuple):
    """Asks for the files and paths that a host lacks.

    Args:
        folder: the name of the host's copy.
        working_folder: the folder in the copy in which the command runs.
        contents: the `Contents` of the copy.
        paths: other paths that must exist on the host.
        program: the command's program, which must be found on the host; "" if it is sent.
        probes: temporary files of this machine. A host that sees one shares its folder.
    """

    folder: str
    working_folder: str
    contents: Contents
    paths: Sequence[str]
    program: str
    probes: Sequence[str]


class Inventory(NamedTuple):
    """Answers a `Survey`.

    Args:
        folder: the absolute path of the copy.
        wanted: the files that the copy lacks, or that have another stamp there. Each has the digest
            of the host's file, if that may be equal; otherwise "".
        unlisted_paths: paths in the copy that the survey has not listed.
        missing: the survey's `paths` that do not exist.
        has_program: whether the program was found.
        shared_folders: the folders of the probes that the host's command could write to.
    """

    folder: str
    wanted: Mapping[str, str]
    unlisted_paths: Sequence[str]
    missing: Sequence[str]
    has_program: bool
    shared_folders: Sequence[str]


class Compare(NamedTuple):
    """Adds some of the `unlisted_paths` to the contents, each with the original's `Stamp`."""

    files: Mapping[str, Stamp]


class Transfer(NamedTuple):
    """Announces the wanted files other than `equal_files`, and the paths to set aside."""

    outdated_paths: Sequence[str]
    equal_files: Sequence[str]


class Ready(NamedTuple):
    """Confirms a `Transfer`."""


class Echo(NamedTuple):
    """Times the link: `size` bytes follow, and the answer must have `answer_size` bytes."""

    size: int
    answer_size: int = 0


class Reach(NamedTuple):
    """Asks for the number of a host's GPUs, and for why it cannot reach each `probes.Target`."""

    targets: Sequence[Sequence[Any]]


class Examine(NamedTuple):
    """Makes a host take part in `examined_lines`, with these arguments."""

    number: int
    name: str
    first: str


class Gathered(NamedTuple):
    """Carries a host's values, or those of all machines."""

    values: Sequence[Any]


class Environment(NamedTuple):
    """The changes to a host's environment variables.

    Args:
        values: the variables to set; None for one that must not be set.
        defaults: the variables to set unless the host has them, such as the folder of a dataset.
        import_folders: the folders to put first on PYTHONPATH, from the working folder.
    """

    values: Mapping[str, str | None]
    defaults: Mapping[str, str]
    import_folders: Sequence[str]

    def adding(self, values: Mapping[str, str]) -> Environment:
        """Returns this environment with further values."""
        return self._replace(values={**self.values, **values})


class Start(NamedTuple):
    """The arguments of `thinwire`, and its `Environment`."""

    arguments: Sequence[str]
    environment: Environment


class Stop(NamedTuple):
    """Interrupts the command, as Ctrl-C would."""


class Failure(NamedTuple):
    """Replaces any answer of the agent, and says why it cannot continue."""

    reason: str


Message = (
    LoggedIn | Greeting | Survey | Inventory | Compare | Transfer | Ready | Echo | Reach | Examine
    | Gathered | Start | Stop | Failure
)  # fmt: skip
_KINDS = {kind.__name__: kind for kind in Message.__args__}


def line_of(message: Message) -> bytes:
    """Returns a message's line, without its end."""
    return MARK + json.dumps([type(message).__name__, *message]).encode()


def write_message(stream: IO[bytes], message: Message, data: bytes = b"") -> None:
    """Sends a message, and the bytes that follow it."""
    stream.write(line_of(message) + b"\n" + data)
    stream.flush()


def read_message(stream: IO[bytes]) -> Message | None:
    """Returns the next message, and skips whatever precedes it; None at the end of the stream."""
    for line in stream:
        # A shell's prompt may precede a message, and its code, which quotes one, may be echoed.
        if (text := line.partition(MARK)[2]) and text.rstrip().endswith(b"]"):
            kind, *fields = json.loads(text)
            message: Message = _KINDS[kind](*fields)
            return message
    return None
