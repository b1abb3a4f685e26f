"""Finds the paths that a command names in its arguments, its variables and its source files.

`--hosts` must provide the inputs among them, and keep its hosts from writing the outputs.
`thinwire plan` must protect them all.
"""

from __future__ import annotations

import ast
import os
import re
import shutil
import sys
import tempfile
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from thinwire.cli.join.sources import find_sources, read_source
from thinwire.coordination.machine.inputs import SYSTEM_FOLDERS, has_output_name

SHELL_SUFFIXES = (".sh", ".bash", ".zsh")
OUTPUT_WORD = re.compile(
    r"(?<![a-z])(o|out(put)?(s|dir)?|save\w*|log\w*|cache|report|te?mp|results?|runs?)(?![a-z])",
    re.IGNORECASE,
)
"""Matches an option, or a folder without one, that names a place to which the script writes."""
_OUTER_PATH = re.compile(
    r"(?<![^\s\"'=,(>])(?:(?:~|\$HOME|\$\{HOME\}|\.\.|[A-Za-z]:)?[/\\][\w.@+-][\w.@+/\\-]*|^\.\.$)"
)
"""Matches a path that may lead out of the working folder, in a text."""


class NamedPath(NamedTuple):
    """A path that a command names.

    Args:
        text: the path as the user has written it.
        origin: the option, the variable or the source file that has it; "" for a plain argument.
        is_output: whether the command seems to write it.
    """

    text: str
    origin: str
    is_output: bool

    @property
    def path(self) -> Path:
        """The absolute path."""
        return absolute(self.text)

    @property
    def is_relative(self) -> bool:
        """Whether the path starts at the working folder."""
        return not Path(os.path.expanduser(self.text)).anchor


def absolute(path: str | Path) -> Path:
    """Returns an absolute path without "..", whose links are not resolved."""
    return Path(os.path.abspath(os.path.expanduser(path)))


def named_path(text: str, origin: str) -> NamedPath | None:
    """Returns the path in the value of an option or a variable; None if that is no path."""
    with suppress(OSError, ValueError):
        path = absolute(text)
        if not text or is_of_system(path):
            return None
        if not path.exists():
            is_path = text.startswith(("~/", "../", "..\\")) or os.path.isabs(text)
            # A text such as /api/v1 is no path, unless its option says so.
            has_place = len(nearest_folder(path).parts) > 1 or OUTPUT_WORD.search(origin)
            return NamedPath(text, origin, is_output=True) if is_path and has_place else None
        if path.is_file():
            return NamedPath(text, origin, bool(OUTPUT_WORD.search(origin)))
        if path.is_dir():
            is_output = OUTPUT_WORD.search(origin or path.name) or not any(path.iterdir())
            return NamedPath(text, origin, bool(is_output))
    return None


def _arguments(command: Sequence[str]) -> Iterator[tuple[str, NamedPath | None]]:
    """Yields each word of a command, with the path at its end."""
    for previous, word in pairwise(["", *command]):
        name, _, value = word.rpartition("=")
        # The option of `--name=value`, or of `--name value`; "" for a positional argument.
        option = name or (previous if previous.startswith("-") and "=" not in previous else "")
        yield word, named_path(value, option)


def argument_paths(command: Sequence[str]) -> list[NamedPath]:
    """Returns the paths among the words of a command."""
    return [named for _, named in _arguments(command) if named is not None]


def with_paths(command: Sequence[str], replace: Callable[[NamedPath], str]) -> list[str]:
    """Returns a command in which each path has the text that `replace` returns for it."""
    return [
        word if named is None else word.removesuffix(named.text) + replace(named)
        for word, named in _arguments(command)
    ]


def python_path() -> list[Path]:
    """Returns the folders of PYTHONPATH."""
    return [*map(absolute, filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep)))]


def import_folders() -> list[Path]:
    """Returns the project's folders that PYTHONPATH or an editable installation lets Python import.

    The project is the working folder, or the repository that contains it.
    """
    folders = [*map(str, python_path()), *sys.path[1:]]
    for name, module in list(sys.modules.items()):
        if name.startswith("__editable__"):  # setuptools maps packages to their folders in these.
            folders += map(os.path.dirname, getattr(module, "MAPPING", {}).values())
    here = Path.cwd()
    project = next((p for p in (here, *here.parents) if (p / ".git").exists()), here)
    own_folder = Path(__file__).parents[3]
    paths = [p for p in dict.fromkeys(map(absolute, folders)) if p.is_relative_to(project)]
    return [p for p in paths if p.is_dir() and p != own_folder and not is_of_system(p)]


def source_texts(command: Sequence[str]) -> dict[Path, str]:
    """Returns the files that a command names, those that its shell scripts name, and their imports.

    The command's own words are among them, as the file "the command", since they may be code.
    """
    folders = [*import_folders(), *python_path()]
    # The program may be a script that pip has written for an entry point of the project.
    program = read_source(Path(shutil.which(command[0]) or command[0])) or b""
    code = [*command, program.decode(errors="replace") if program.startswith(b"#!") else ""]
    words = [*command]
    scripts: set[Path] = set()
    while code:
        for word in re.findall(r"[^\s\"';]+", " ".join(code)):
            is_module = all(part.isidentifier() for part in word.split("."))
            words += [word, "-m", word] if is_module else [word]
        sources = find_sources(words, folders)
        new = {file for file in sources if file.suffix in SHELL_SUFFIXES} - scripts
        scripts |= new
        code = [sources[script].decode(errors="replace") for script in sorted(new)]
    texts = {file: content.decode("utf-8-sig", "replace") for file, content in sources.items()}
    return {Path("the command"): "\n".join(word for word in command if " " in word)} | texts


def source_paths(sources: Mapping[Path, str]) -> list[NamedPath]:
    """Returns the paths in source files that may lead out of the working folder."""
    found: dict[str, NamedPath] = {}
    for file, source in sources.items():
        for string in strings_in(file, source):
            for match in _OUTER_PATH.findall(string):
                text = re.sub(r"^\$\{?HOME\}?", "~", match)
                if (named := named_path(text, "")) is not None:
                    found[text] = NamedPath(text, str(file), has_output_name(named.path))
    return [*found.values()]


def strings_in(file: Path, source: str) -> list[str]:
    """Returns the string constants of a Python file, or the other files' lines without comments."""
    if file.suffix == ".py":
        with suppress(SyntaxError, ValueError, RecursionError), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python reports these warnings when the script runs.
            return _constants_in(ast.parse(source))
    return [line for line in source.splitlines() if not line.lstrip().startswith("#")]


def _constants_in(tree: ast.AST) -> list[str]:
    skipped: set[ast.AST] = set()
    constants = []
    for node in ast.walk(tree):  # A node comes before its children.
        if isinstance(node, ast.Expr):  # A docstring.
            skipped.add(node.value)
        elif isinstance(node, ast.JoinedStr):  # In f"{folder}/data", "/data" is no absolute path.
            skipped.update(node.values[1:])
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in skipped:
            constants.append(node.value)
    return constants


def nearest_folder(path: Path) -> Path:
    """Returns the path if it is a folder, and else the innermost folder above it that exists."""
    return next((folder for folder in (path, *path.parents) if os.path.isdir(folder)), path)


def is_of_system(path: Path) -> bool:
    """Returns whether a path belongs to the operating system or to Python, and not to the user."""
    folders = [*SYSTEM_FOLDERS, "/bin", "/usr/bin", "/usr/local", sys.prefix, sys.base_prefix]
    # A project may lie in such a folder, as in a container's /usr/src/app.
    others = [Path(folder) for folder in folders if not Path.cwd().is_relative_to(folder)]
    is_top = path in (Path(path.anchor), Path(tempfile.gettempdir()))
    is_installed = any(part.endswith("-packages") for part in path.parts)
    return is_top or is_installed or is_within(path, others)


def is_within(path: Path, folders: Iterable[Path]) -> bool:
    """Returns whether a path is one of some folders, or lies below one."""
    return any(map(path.is_relative_to, folders))


def outermost(paths: Iterable[Path]) -> list[Path]:
    """Returns the paths that lie below none of the others, in their order."""
    unique = dict.fromkeys(paths)
    return [path for path in unique if not any(parent in unique for parent in path.parents)]
