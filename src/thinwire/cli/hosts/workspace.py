"""Decides what a machine of `--hosts` needs to run a command as this machine does.

Such a *host* gets a copy of the working folder. A path's *name* is its place in that copy.
"""

from __future__ import annotations

import hashlib
import os
import posixpath
import re
import socket
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from thinwire.base.text import brief, one_line
from thinwire.base.units import format_size
from thinwire.cli.hosts.files import Listing
from thinwire.cli.hosts.messages import Contents, Environment, Survey
from thinwire.cli.hosts.paths import (
    NamedPath,
    absolute,
    argument_paths,
    import_folders,
    is_within,
    named_path,
    nearest_folder,
    python_path,
    source_paths,
    source_texts,
    strings_in,
    with_paths,
)
from thinwire.cli.hosts.variables import (
    READ_BY_LIBRARIES,
    is_of_machine,
    is_secret,
    variables_read,
)
from thinwire.cli.shells import command_line, quoted
from thinwire.errors import ConfigError

OUTSIDE = "_outside"
"""The folder of a copy that has the absolute paths from outside the project."""
MAX_SUGGESTED = 4


class Layout(NamedTuple):
    """Translates between this machine's paths and their names in a host's copy.

    Args:
        root: the folder that the copy stands for. It is the working folder, unless the command
            names a path such as ../data.
    """

    root: Path

    @property
    def working_folder(self) -> str:
        """The name of the working folder."""
        return self.name_of(Path.cwd())

    def name_of(self, path: Path) -> str:
        """Returns the name of an absolute path."""
        depth = len(self.root.parts)
        if path.parts[:depth] == self.root.parts:
            return "/".join(path.parts[depth:]) or "."
        return "/".join([OUTSIDE, *filter(None, [path.drive.strip(":\\")]), *path.parts[1:]])

    def path_of(self, name: str) -> Path:
        """Inverts `name_of`."""
        top, _, rest = name.partition("/")
        if top != OUTSIDE:
            return self.root / name
        return Path(rest.replace("/", ":/", 1) if self.root.drive else f"/{rest}")

    def word_for(self, path: Path) -> str:
        """Returns how a host's command must name its copy of a path."""
        word = posixpath.relpath(f"/{self.name_of(path)}", f"/{self.working_folder}")
        return word if word.partition("/")[0] in (".", "..") else f"./{word}"


class Workspace:
    """The files, the command and the variables of the hosts.

    Args:
        command: the training command.
        included: the values of `--send`.
        variables: the names that `--env` gives.

    Attributes:
        layout: the places of this machine's paths in a host's copy.
        listing: the files, folders and links to send.
        command: the command for a host, whose paths lead into the copy.
        environment: the variables for a host.
        outer_paths: the paths that a host's command uses outside its copy.

    Raises:
        ConfigError: the working folder contains the home folder, or an included path is missing.
    """

    def __init__(
        self, command: Sequence[str], included: Sequence[Path] = (), variables: Sequence[str] = ()
    ) -> None:
        folder = Path.cwd()
        if Path.home().is_relative_to(folder):
            raise ConfigError(
                f"--hosts would send all of {folder}. Run it in your project's folder"
            )
        packages = import_folders()
        self._included = [absolute(path) for path in included]
        self.listing = _listing_of([folder, *packages], self._included)
        self._sources = source_texts(command)
        self._read_variables = variables_read(self.listing.files, command)
        in_sources = source_paths(self._sources)
        in_variables = {n: named_path(os.environ.get(n, ""), f"${n}") for n in self._shared_names()}
        passed = [*argument_paths(command), *filter(None, in_variables.values())]

        relative = [named.path for named in (*passed, *in_sources) if named.is_relative]
        relative += [absolute(path) for path in included if not path.anchor]
        self.layout = Layout(Path(os.path.commonpath([folder, *packages, *relative])))
        self._inputs = [named for named in argument_paths(command) if not named.is_output]
        self.outer_paths = [
            *(named for named in passed if not self._is_in_copy(named)),
            *(named for named in in_sources if not named.is_relative),
        ]
        for named in passed:
            if named.is_output and self._is_in_copy(named):
                self.listing.folders.add(nearest_folder(named.path))
        self.command = with_paths([_portable_program(command[0]), *command[1:]], self._word_for)
        self.environment = self._environment(in_variables, variables)

    def _is_in_copy(self, named: NamedPath) -> bool:
        """Returns whether a host uses its own copy of a path. It writes no output elsewhere."""
        is_sent = is_within(named.path, [Path.cwd(), *self._included])
        return is_sent or named.is_relative or named.is_output or named.path in self.listing.files

    def _word_for(self, named: NamedPath) -> str:
        if named.is_relative:
            return named.text.replace(os.sep, "/")
        return self.layout.word_for(named.path) if self._is_in_copy(named) else named.text

    def _shared_names(self) -> list[str]:
        names = self._read_variables | set(filter(READ_BY_LIBRARIES.fullmatch, os.environ))
        # A library's folders, such as HF_HOME, are those of a machine.
        names -= {n for n in names if READ_BY_LIBRARIES.fullmatch(n) and _has_absolute_path(n)}
        return sorted(name for name in names if not (is_of_machine(name) or is_secret(name)))

    def _environment(self, paths: dict[str, NamedPath | None], given: Sequence[str]) -> Environment:
        values: dict[str, str | None] = {}
        defaults = {}
        for name, named in paths.items():
            if named is None:
                values[name] = os.environ.get(name)
            elif self._is_in_copy(named):
                values[name] = self._word_for(named)
            else:
                defaults[name] = named.text
        values |= {name: os.environ[name] for name in given if values.get(name) is None}
        folders = [
            self.layout.word_for(folder) if folder in self.listing.folders else str(folder)
            for folder in dict.fromkeys([*python_path(), *import_folders()])
        ]
        return Environment(values, defaults, folders)

    def survey(self, login: str, probes: Sequence[str]) -> Survey:
        """Returns the `Survey` for a host. Hosts that share a home folder get separate copies."""
        layout = self.layout
        listing = self.listing
        depth = "" if layout.working_folder == "." else f" {layout.working_folder}"
        identity = os.fsencode(f"{socket.gethostname()} {Path.cwd()} {login}{depth}")
        folder = f"{Path.cwd().name}-{hashlib.sha256(identity).hexdigest()[:8]}"
        contents = Contents(
            files={layout.name_of(path): stamp for path, stamp in listing.files.items()},
            folders=sorted(map(layout.name_of, listing.folders)),
            links={layout.name_of(link): layout.name_of(to) for link, to in listing.links.items()},
        )
        unsent = [self._word_for(named) for named in self._inputs if not self._is_sent(named.path)]
        program = "" if absolute(self.command[0]) in listing.files else self.command[0]
        return Survey(folder, layout.working_folder, contents, unsent, program, probes)

    def _is_sent(self, path: Path) -> bool:
        """Returns whether a host gets a file, or a file of a folder."""
        path = path.resolve() if is_within(path, self.listing.links) else path
        files = self.listing.files
        return path in files or any(file.parts[: len(path.parts)] == path.parts for file in files)

    def how_to_provide(self, text: str) -> str:
        """Returns advice about a path that a host lacks, and that exists on this machine."""
        option = f"--send {quoted(text)}"
        if absolute(text) in self.listing.secrets:
            return f"It is not sent, since it may hold a secret: add {option}"
        for ignored in filter(absolute(text).is_relative_to, self.listing.ignored):
            option = f"--send {quoted(os.path.relpath(ignored))}"
        if absolute(text).is_relative_to(Path.cwd()):
            return f"It is not sent, since git ignores it: add {option}"
        return f"It is not sent, since it is outside the project: add {option}"

    def with_advice(self, failure: str) -> str:
        """Adds the options that may help to the description of a host's failure."""
        options = " ".join(self._likely_missing()[:MAX_SUGGESTED])
        return f"{failure.rstrip('.')}. The hosts may need {options}" if options else failure

    def _likely_missing(self) -> list[str]:
        """Returns the options that would send what the sources mention, and a host does not get."""
        strings = [s for file, text in self._sources.items() for s in strings_in(file, text)]
        words = set(re.findall(r"[\w.-]+", " ".join(strings)))
        modules = set(re.findall(r"\w+", " ".join(self._sources.values())))
        options = []
        for path in sorted(self.listing.ignored | self.listing.secrets):
            is_named = path.name in words or (path.suffix == ".py" and path.stem in modules)
            is_implied = path.name == ".env" and "dotenv" in modules
            if (is_named or is_implied) and path not in self.listing.folders:
                options.append(f"--send {quoted(os.path.relpath(path))}")
        for named in source_paths(self._sources):
            is_input = named.path.exists() and not (named.is_output or self._is_sent(named.path))
            if named.is_relative and is_input:
                options.append(f"--send {quoted(named.text)}")
        return options + [f"--env {name}" for name in self._secret_variables()]

    def _secret_variables(self) -> list[str]:
        """Returns the variables that the command may read, and that only `--env` sends."""
        names = (
            n for n in os.environ if n in self._read_variables or READ_BY_LIBRARIES.fullmatch(n)
        )
        secrets = (name for name in names if is_secret(name) and not is_of_machine(name))
        return sorted(name for name in secrets if name not in self.environment.values)

    def lines(self) -> Iterator[str]:
        """Yields all that a host gets, and the secrets that it does not get, for `--dry-run`."""
        listing = self.listing
        filled = {path.parent for path in (*listing.files, *listing.folders, *listing.links)}
        rows = {path: format_size(size) for path, (size, _) in listing.files.items()}
        rows |= dict.fromkeys(listing.folders - filled, "folder")
        rows |= dict.fromkeys(listing.links, "link")
        for path, kind in sorted(rows.items()):
            yield f"{kind:>9}  {one_line(os.path.relpath(path))}"
        total = sum(size for size, _ in listing.files.values())
        count = len(listing.files)
        yield f"{format_size(total):>9}  in {count:,} file{'' if count == 1 else 's'}"
        values, defaults, folders = self.environment
        facts = {
            "command": [command_line(self.command)],
            "variables": sorted(
                [*(n for n, value in values.items() if value is not None), *defaults]
            ),
            "imports from": folders,
            "not without --send": sorted(map(os.path.relpath, listing.secrets)),
            "not without --env": self._secret_variables(),
        }
        yield from (f"{name}: {', '.join(items)}" for name, items in facts.items() if items)


def _listing_of(projects: Sequence[Path], included: Sequence[Path]) -> Listing:
    listing = Listing()
    for folder in projects:
        if folder not in listing.folders:
            listing.add_project(folder)
    for path in included:
        if not path.exists():
            raise ConfigError(f"--send {brief(str(path))}: there is no such file or folder")
        if Path.home().is_relative_to(path):
            raise ConfigError(f"--send {path} would send your whole home folder. Name a part of it")
        listing.add_all(path)
    return listing


def _has_absolute_path(name: str) -> bool:
    return os.path.isabs(os.path.expanduser(os.environ.get(name, "")))


def _portable_program(program: str) -> str:
    """Returns only the name of a program that is in this machine's Python environment."""
    path = absolute(program)
    is_installed = os.sep in program and path.parent == Path(sys.executable).parent
    return path.name.removesuffix(".exe") if is_installed else program
