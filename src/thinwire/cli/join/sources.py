"""Finds the user's files that define an experiment: the command's files and their imports."""

from __future__ import annotations

import ast
import re
import warnings
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import pairwise, product
from pathlib import Path

SOURCE_SUFFIXES = (".py", ".sh", ".yaml", ".yml", ".toml", ".json")
"""Files of these types are hashed together with the command that names them."""
MAX_SOURCE_BYTES = 1 << 20
"""Larger files are not hashed."""
MAX_SOURCES = 500
_OUTPUT_OPTION = re.compile(
    r"--?(?:\w+[-_])*(?:o|out|output|log|save|results?|metrics|report|dump)(?:[-_](?:file|path|to))?"
)
"""Matches options that name an output file, whose content is not hashed with the command."""


def read_source(file: Path) -> bytes | None:
    """Returns a file's content; None if it is missing or larger than `MAX_SOURCE_BYTES`."""
    with suppress(OSError, ValueError):
        if file.is_file() and file.stat().st_size <= MAX_SOURCE_BYTES:
            return file.read_bytes()
    return None


def command_sources(command: list[str]) -> list[bytes]:
    """Returns the contents of the files that a command names, and of their local imports."""
    return list(find_sources(command).values())


def find_sources(command: list[str], import_folders: Sequence[Path] = ()) -> dict[Path, bytes]:
    """Like `command_sources`, by path. Imports are also looked up in `import_folders`."""
    # Split the arguments, since a shell's command string or `--option=value` is a single argument.
    words = [word for argument in command for word in re.split(r"[\s=;]+", argument)]
    pending: list[tuple[Path, Path]] = []  # Each file, with the folder in which its imports start.
    for option, word in [*pairwise(["", *command]), *pairwise(["", *words])]:
        if option == "-m":
            for folder in (Path(), *import_folders):
                files = _module_files(folder, [*word.split("."), "__main__"])
                pending += [(file, Path()) for file in files]
        elif word.endswith(SOURCE_SUFFIXES) and not _OUTPUT_OPTION.fullmatch(option):
            pending.append((Path(word), Path(word).parent))
    sources: dict[Path, bytes] = {}
    while pending and len(sources) < MAX_SOURCES:
        file, root = pending.pop(0)
        if file in sources or (source := read_source(file)) is None:
            continue
        sources[file] = source
        if file.suffix == ".py":
            imported = _imported_files(source, file, [root, *import_folders])
            pending += [(module, root) for module in imported]
    return sources


def _imported_files(source: bytes, file: Path, roots: Sequence[Path]) -> Iterator[Path]:
    """Yields the files that a module's imports may refer to, if `roots` are on `sys.path`."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python reports these warnings when the script runs.
            tree = ast.parse(source)
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for root, alias in product(roots, node.names):
                yield from _module_files(root, alias.name.split("."))
        elif isinstance(node, ast.ImportFrom) and node.level <= len(file.parents):
            folders = [file.parents[node.level - 1]] if node.level else roots
            package = node.module.split(".") if node.module else []
            for folder, alias in product(folders, node.names):
                yield from _module_files(folder, [*package, alias.name])


def _module_files(folder: Path, names: list[str]) -> Iterator[Path]:
    """Yields the files that importing a dotted name may run. They need not exist."""
    for name in names:
        yield folder / f"{name}.py"
        folder /= name
        yield folder / "__init__.py"
