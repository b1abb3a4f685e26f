"""Chooses the files, paths and variables that a machine of `--hosts` needs to run a command.

Such a *host* gets a copy of the working folder, without what .gitignore excludes.
"""

from __future__ import annotations

import hashlib
import os
import re
import socket
import stat
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from pathspec import GitIgnoreSpec

from thinwire.base.text import brief
from thinwire.cli.hosts.messages import Stamp, Survey
from thinwire.cli.listener_key import KEY_FILE
from thinwire.coordination.machine.inputs import variables_in
from thinwire.coordination.machine.local_settings import is_local_setting
from thinwire.errors import ConfigError

LOGS = "thinwire-logs"
"""The folder with each host's output."""
SKIPPED_NAMES = (".git", ".hg", ".ssh", "__pycache__", "node_modules", LOGS)
SKIPPED_MARKERS = ("pyvenv.cfg", "conda-meta", "CACHEDIR.TAG", KEY_FILE)
"""A folder with one of these entries is an environment, a cache or a run."""
_OUTPUT = re.compile(
    r"(?<![a-z])(o|out(put)?(s|dir)?|save\w*|log\w*|cache|report|te?mp|results?|runs?)(?![a-z])",
    re.IGNORECASE,
)
"""Matches an option, or a folder without one, that names a place to which the script writes."""
_SECRET = re.compile(
    r"TOKEN(?!S|IZ)|KEY|AUTH|CRED|PASS(?!ES)|SECRET|WEBHOOK|DSN|URI(?![A-RT-Z])", re.IGNORECASE
)
"""Matches the name of a variable that may hold a secret, but not NUM_PASSES or EVAL_DURING_RUN."""
Rules = Sequence[tuple[Path, GitIgnoreSpec]]
"""The patterns of each .gitignore file that applies, with its folder, from the outermost on."""


class Workspace(NamedTuple):
    """The inputs with which a host runs a command as this machine does.

    Args:
        command: the command, without the path of this machine's Python environment.
        files: the size and time of each file to send, by its path in the working folder.
        paths: the paths that the command names, and that are not sent.
        variables: the environment variables that the sent sources read.
    """

    command: Sequence[str]
    files: Mapping[str, Stamp]
    paths: Sequence[str]
    variables: Mapping[str, str]

    def survey(self, login: str) -> Survey:
        """Returns the `Survey` for a host. Hosts that share a home folder get separate copies."""
        working_folder = Path.cwd()
        identity = os.fsencode(f"{socket.gethostname()} {working_folder} {login}")
        folder = f"{working_folder.name}-{hashlib.sha256(identity).hexdigest()[:8]}"
        program = self.command[0]
        is_sent = Path(program).as_posix() in self.files
        return Survey(folder, self.files, self.paths, "" if is_sent else program)


def find_workspace(command: Sequence[str], included: Sequence[Path]) -> Workspace:
    """Returns the `Workspace` of a command; `included` has the values of `--send`.

    Raises:
        ConfigError: the working folder contains the home folder, or lacks an included path.
    """
    working_folder = Path.cwd()
    if Path.home().is_relative_to(working_folder):
        raise ConfigError(
            f"--hosts would send all of {working_folder}. Run it in your project's folder"
        )
    files = dict(_walk(working_folder, _rules_above(working_folder), ()))
    for path in map(Path, map(os.path.abspath, included)):
        if not (path.is_relative_to(working_folder) and path.exists()):
            raise ConfigError(
                f"--send {brief(str(path))}: name a file or a folder inside the working folder, "
                "or a link there that leads to it"
            )
        files |= _walk(path, None, ())
    names = {path.relative_to(working_folder).as_posix(): stamp for path, stamp in files.items()}
    words = [_portable_program(command[0]), *command[1:]]
    words = [_relative_word(word) for word in words]
    unsent = (path for path in _named_inputs(words) if not any(map(_is_at(path), names)))
    read = variables_in(path for path in files if path.suffix == ".py")
    variables = {name: os.environ[name] for name in read if _is_shared_variable(name)}
    return Workspace(words, names, list(unsent), variables)


def _relative_word(word: str) -> str:
    """Makes an absolute path inside the working folder relative, so it names the host's copy."""
    option, equals, value = word.rpartition("=")
    is_of_windows = os.sep != "/" and os.sep in value and os.path.exists(value)
    path = Path(os.path.abspath(value))
    if (os.path.isabs(value) or is_of_windows) and path.is_relative_to(Path.cwd()):
        relative = path.relative_to(Path.cwd()).as_posix()
        return f"{option}{equals}./{relative}"
    return word


def _named_inputs(words: Sequence[str]) -> Iterator[str]:
    """Yields the files and the folders with content that a command's arguments name."""
    for previous, word in pairwise(words):
        name, _, value = word.rpartition("=")
        # The option of `--name=value`, or of `--name value`; "" for a positional argument.
        option = name or (previous if previous.startswith("-") and "=" not in previous else "")
        with suppress(OSError, ValueError):
            is_file = os.path.isfile(value)
            # The working folder and its parents, such as ".", do not count as inputs.
            is_folder = os.path.isdir(value) and not Path.cwd().is_relative_to(
                Path(value).resolve()
            )
            is_output = _OUTPUT.search(option or ("" if is_file else value))
            if not is_output and (is_file or (is_folder and os.listdir(value))):
                yield Path(os.path.normpath(value)).as_posix()


def _is_at(path: str) -> Callable[[str], bool]:
    """Returns a test of whether a name is this path, or lies below it."""
    return lambda name: name == path or name.startswith(f"{path}/")


def _portable_program(program: str) -> str:
    """Returns only the name of a program that is in this machine's Python environment."""
    path = Path(os.path.abspath(program))
    is_installed = os.sep in program and path.parent == Path(sys.executable).parent
    return path.name.removesuffix(".exe") if is_installed else program


def _is_shared_variable(name: str) -> bool:
    value = os.environ.get(name)
    if _SECRET.search(name):
        return False
    # Variables such as HOME, PATH and USER describe a machine.
    is_of_system = name in ("USER", "LOGNAME", "TERM", "DISPLAY", "LANG") or name.endswith("PATH")
    return value is not None and not (
        is_of_system or is_local_setting(name) or os.path.isabs(value)
    )


def _rules_above(folder: Path) -> Rules:
    """Returns the rules of the folders between a repository's root and `folder`."""
    for depth, root in enumerate([folder, *folder.parents]):
        if (root / ".git").exists():
            above = reversed(folder.parents[:depth])
            rules = [rule for parent in above for rule in _rules_in(parent)]
            # A project in an ignored folder, such as scratch/, is no part of that repository.
            return () if _is_ignored(folder, True, rules) else rules
    return ()


def _rules_in(folder: Path) -> Rules:
    with suppress(OSError):
        text = (folder / ".gitignore").read_text("utf-8-sig", "surrogateescape")
        return [(folder, GitIgnoreSpec.from_lines(text.splitlines()))]
    return ()


def _is_ignored(path: Path, is_folder: bool, rules: Rules) -> bool:
    for folder, patterns in reversed(rules):  # The innermost .gitignore with a match decides.
        name = path.relative_to(folder).as_posix() + ("/" if is_folder else "")
        if (is_ignored := patterns.check_file(name).include) is not None:
            return is_ignored
    return False


def _walk(
    path: Path, rules: Rules | None, parents: tuple[tuple[int, int], ...]
) -> Iterator[tuple[Path, Stamp]]:
    """Yields the files at or below a path, and follows links.

    Args:
        path: a file or a folder.
        rules: the rules that apply to the path; None to ignore all .gitignore files.
        parents: the device and inode of each folder that the walk is in, to detect a loop. It is
            empty for the top path, which is never ignored or skipped.
    """
    try:
        status = path.stat()
    except OSError:  # The link is broken, or the file was temporary.
        return
    is_folder = stat.S_ISDIR(status.st_mode)
    if parents and _is_ignored(path, is_folder, rules or ()):
        return
    if stat.S_ISREG(status.st_mode):
        yield path, (status.st_size, status.st_mtime_ns)
    identity = (status.st_dev, status.st_ino)
    if not is_folder or identity in parents or not os.access(path, os.R_OK):
        return
    names = sorted(os.listdir(path))
    if parents and any(marker in names for marker in SKIPPED_MARKERS):
        return
    if rules is not None:
        rules = [*rules, *_rules_in(path)]
    for name in names:
        if name not in SKIPPED_NAMES and not name.startswith("thinwire-run-"):
            yield from _walk(path / name, rules, (*parents, identity))
