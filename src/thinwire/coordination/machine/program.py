"""Describes the program that a process runs, so that two machines can name what differs.

A program consists of its arguments, its local modules and the small text files that it has read.
Each is reduced to a checksum that ignores comments, line endings and local settings, such as paths
and devices; see local_settings.py. An argument may be an access token, so only numbers are kept as
they are.
"""

from __future__ import annotations

import ast
import configparser
import json
import os
import re
import sys
import tomllib
import warnings
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from itertools import count
from pathlib import Path
from string import digits
from typing import Any, NamedTuple

from thinwire.base.text import one_line
from thinwire.coordination.machine.inputs import local_modules, named_files, read_files
from thinwire.coordination.machine.local_settings import is_local_setting, is_local_value

TEXT_SUFFIXES = (
    ".json", ".jsonl", ".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf", ".gin", ".py", ".txt",
    ".md", ".csv", ".tsv", ".jinja", ".jinja2", ".j2", ".tmpl", ".template", ".prompt",
)  # fmt: skip
MAX_FILE_BYTES = 1 << 20
MAX_FILES = 500
"""At most this many modules, and as many other files, of `MAX_FILE_BYTES` each are compared."""
MAX_PARSED_BYTES = 1 << 19
"""Modules are parsed up to this total, which takes half a second. In further modules, only comments
that have a line of their own may differ."""
OWN_KEYWORDS = ("listen", "invitation", "machines", "folder", "peer_port", "num_workers")
"""The arguments of `connect` and of `DataLoader` in which two machines' sources may differ."""
MAX_NAMED = 5
"""A message names at most this many differences."""
MAX_NAME = 80
ANY_VALUE = "*"
"""Stands for a path, a device or a precision among the arguments."""
_NUMBER = re.compile(r"[-+]?(\d{1,9}(\.\d{0,9})?|\.\d{1,9})(e[-+]?\d{1,2})?", re.IGNORECASE)
_OPTION = re.compile(r"(--?[A-Za-z][\w.-]*|\+*[A-Za-z_][\w./@-]*(?==))(?:=(.*))?", re.DOTALL)
_UNREADABLE = (ValueError, SyntaxError, RecursionError, configparser.Error)


class Program(NamedTuple):
    """The checksums of one process's program.

    Args:
        arguments: the value of each option, or its checksum, by the option's name.
        modules: the checksums of each local module, by the name of its file: one of its lines, and
            perhaps one of its syntax tree. Two modules are equal if they share either.
        files: the checksum of each other text file, by its path from the working folder.
    """

    arguments: Mapping[str, str] = {}
    modules: Mapping[str, str] = {}
    files: Mapping[str, str] = {}

    def other_arguments(
        self, other: Program, own_place: str = "here", other_place: str = "there"
    ) -> list[str]:
        """Describes each option that differs on another machine, with words for both machines."""
        descriptions = []
        for name in dict.fromkeys([*self.arguments, *other.arguments]):
            here = self.arguments.get(name)
            there = other.arguments.get(name)
            if here == there or ANY_VALUE in (here, there):
                continue
            if here is None or there is None:
                text = f"is given only {other_place if here is None else own_place}"
            elif not (_NUMBER.fullmatch(here) and _NUMBER.fullmatch(there)):
                text = "has another value"
            elif float(here) != float(there):
                text = f"is {here} {own_place}, and {there} {other_place}"
            else:
                continue
            descriptions.append(f"{one_line(name, MAX_NAME)} {text}")
        return descriptions

    def with_numbers_only(self, other: Program) -> Program:
        """Returns this program with only those options that have a number in both programs."""
        arguments = {
            name: value
            for name, value in self.arguments.items()
            if _NUMBER.fullmatch(value) and _NUMBER.fullmatch(other.arguments.get(name, ""))
        }
        return self._replace(arguments=arguments)

    def other_files(self, other: Program) -> list[str]:
        """Describes each file that both machines have used, and whose content differs."""
        own = {**self.files, **self.modules}
        others = {**other.files, **other.modules}
        common = sorted(own.keys() & others.keys())
        names = (name for name in common if {*own[name].split()}.isdisjoint(others[name].split()))
        return [f"{one_line(name, MAX_NAME)} has other content" for name in names]


def in_words(differences: Sequence[str]) -> str:
    """Joins the first of some differences into one phrase."""
    rest = len(differences) - MAX_NAMED
    ending = [f"and {rest} more"] if rest > 0 else []
    return "; ".join([*differences[:MAX_NAMED], *ending])


@cache
def own_program() -> Program:
    """Returns the program of this process, as far as it had run at the first call."""
    modules = {}
    parsed_bytes = 0
    # The user's own modules tend to be less deeply nested than those of a library's checkout.
    by_depth = sorted(local_modules().items(), key=lambda item: (item[0].count("."), item[0]))
    for name, file in by_depth[:MAX_FILES]:
        if (content := _read(file)) is None:
            continue
        lines = (line.rstrip() for line in content.splitlines())
        # Skips comment lines, and also blank lines, since b"" is in every bytes object.
        checksums = [_checksum([line for line in lines if line.lstrip()[:1] not in b"#"])]
        parsed_bytes += len(content)
        if parsed_bytes <= MAX_PARSED_BYTES:
            checksums.append(checksum_of_content(content, ".py"))
        modules[_file_of_module(name, file)] = " ".join(checksums)
    paths = input_files()
    texts = [(name, file) for name, file in paths.items() if file.suffix.lower() in TEXT_SUFFIXES]
    files = {
        name: checksum_of_content(content, file.suffix.lower())
        for name, file in texts[:MAX_FILES]
        if (content := _read(file)) is not None
    }
    is_script = hasattr(sys.modules["__main__"], "__file__")  # A notebook kernel's arguments vary.
    return Program(arguments_in(sys.argv[1:] if is_script else []), modules, files)


def input_files() -> dict[str, Path]:
    """Returns this process's inputs other than modules, by names that all machines share."""
    paths = {f"the file of {option}": file for option, file in named_files(sys.argv[1:]).items()}
    return paths | {_portable_name(f): f for f in read_files() if f not in paths.values()}


def _file_of_module(name: str, file: Path) -> str:
    if name == "__main__":
        return "the script"
    parts = name.split(".") + (["__init__"] if file.stem == "__init__" else [])
    return "/".join(parts) + ".py"


def _portable_name(file: Path) -> str:
    """Returns a name that a file also has on a machine with other folders."""
    for folder in (Path(sys.path[0]).absolute(), Path.cwd()):
        if file.is_relative_to(folder):
            return file.relative_to(folder).as_posix()
    return f"~/{file.name}" if file.parent == Path.home() else f".../{file.parent.name}/{file.name}"


# Arguments.


def arguments_in(words: Sequence[str]) -> dict[str, str]:
    """Returns the options of a command line, without its local settings.

    Example:
        >>> arguments_in(["7", "--lr=0.1", "--device", "cuda:1", "--data", "/mnt/a", "--flip"])
        {'argument 1': '7', '--lr': '0.1', '--data': '*', '--flip': ''}
    """
    values: dict[str, list[str]] = {}
    option = ""
    positions = count(1)
    for word in words:
        if (match := _OPTION.fullmatch(word)) is None:
            # Without a name, words such as out-1 and out-2 are taken for each machine's output.
            is_kept = option or _NUMBER.fullmatch(word) or _names_file(word)
            value = word if is_kept else word.rstrip(digits)
            values.setdefault(option or f"argument {next(positions)}", []).append(value)
        elif match[2] is None:  # An option without "=", to which the following words belong.
            option = match[1]
            values.setdefault(option, [])
        else:
            option = ""
            values.setdefault(match[1], []).append(match[2])
    return {name: _summary(given) for name, given in values.items() if not is_local_setting(name)}


def _summary(values: Sequence[str]) -> str:
    """Returns one option's values in a form that reveals no token."""
    shared = [value for value in values if not (is_local_value(value) or _names_file(value))]
    if values and not shared:
        return ANY_VALUE
    text = " ".join(shared)
    return text if not text or _NUMBER.fullmatch(text) else f"#{_checksum(text)[:4]}"


def _names_file(word: str) -> bool:
    """Returns whether an argument is a path, or the stem of files that the script has written."""
    if _NUMBER.fullmatch(word):
        return False
    with suppress(OSError, ValueError):
        path = Path(word)
        is_new_file = bool(re.fullmatch(r"\.[A-Za-z]\w{0,10}", path.suffix) or path.parent.name)
        if path.exists() or (is_new_file and path.parent.is_dir()):
            return True
        return any(name.startswith(f"{word}.") for name in os.listdir())
    return False


# Files.


def _read(file: Path) -> bytes | None:
    with suppress(OSError):
        if file.is_file() and file.stat().st_size <= MAX_FILE_BYTES:
            return file.read_bytes()
    return None


def checksum_of_content(content: bytes, suffix: str) -> str:
    """Returns a checksum of what the content of a file with this suffix means."""
    with suppress(*_UNREADABLE):
        if (meaning := _parsed(content, suffix)) is not None:
            return _checksum(meaning)
    return _checksum([line.rstrip() for line in content.rstrip().splitlines()])


def _parsed(content: bytes, suffix: str) -> object:
    """Returns a file's content as plain data without local settings; None for unknown formats."""
    if suffix == ".py":
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python has reported these when it ran the file.
            return list(_tokens_of(ast.parse(content)))
    if suffix == ".json":
        return _shared_settings(json.loads(content))
    if suffix in (".yaml", ".yml"):
        import yaml  # Most scripts have no such file, and the import is slow.

        with suppress(yaml.YAMLError):
            # This loader reads every value as a string, and ignores tags.
            return _shared_settings(list(yaml.load_all(content, yaml.BaseLoader)))
    if suffix == ".toml":
        return _shared_settings(tomllib.loads(content.decode("utf-8-sig")))
    if suffix in (".ini", ".cfg"):
        parser = configparser.RawConfigParser()
        parser.read_string(content.decode("utf-8-sig"))
        return _shared_settings(parser)
    return None


def _shared_settings(value: Any) -> object:
    """Returns nested data without its local settings, and with "" for each local value."""
    if isinstance(value, Mapping):
        return [
            (key, _shared_settings(item))
            for key, item in value.items()
            if isinstance(item, Mapping) or not is_local_setting(str(key))
        ]
    if isinstance(value, list):
        return list(map(_shared_settings, value))
    return "" if isinstance(value, str) and is_local_value(value) else value


def _tokens_of(node: Any) -> Iterator[object]:
    """Yields a syntax tree without its docstrings, in a form that all versions of Python share."""
    if isinstance(node, list):
        tokens = [token for item in node for token in _tokens_of(item)]
        if tokens:  # An empty list adds nothing, since newer versions have more list fields.
            yield from [*tokens, "end"]
    elif isinstance(node, ast.Constant):
        if node.value != "":  # Some versions end an f-string's format with an empty string.
            yield ascii(_shared_settings(node.value))
    elif isinstance(node, ast.Attribute) and is_local_value(node.attr):
        yield from _tokens_of(node.value)
    elif _is_comment_or_local(node):
        return
    elif isinstance(node, ast.AST):
        yield type(node).__name__
        for _, field in ast.iter_fields(node):
            yield from _tokens_of(field)
    elif node is not None:
        yield node


def _is_comment_or_local(node: object) -> bool:
    """Returns whether a node is a docstring, or a local setting such as `NUM_WORKERS = 4`."""
    if isinstance(node, ast.keyword):
        return node.arg in OWN_KEYWORDS
    if isinstance(node, ast.Assign) and isinstance(node.value, ast.Constant):
        names = [getattr(target, "id", "") for target in node.targets]
        return all(name.isupper() and is_local_setting(name) for name in names)
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)


def _checksum(value: object) -> str:
    return f"{zlib.crc32(ascii(value).encode()):08x}"
