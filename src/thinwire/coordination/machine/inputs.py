"""Finds the files from which this process trains: its local modules, and what else it has read.

`thinwire run` records the files that a script opens before its first step; see
script/startup/thinwire_startup.py. A file that a library opens without Python, as Arrow and HDF5
do, is found only if the command names it, or if it is still open.
"""

from __future__ import annotations

import inspect
import json
import os
import re
import site
import sys
import sysconfig
import zlib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from itertools import islice, takewhile
from pathlib import Path, PureWindowsPath
from typing import NamedTuple

import psutil

from thinwire.base.command import job_of_hosts, started_machines
from thinwire.base.text import one_line
from thinwire.coordination.machine.channel import INPUTS, Channel
from thinwire.coordination.machine.file_kinds import is_checkpoint
from thinwire.coordination.machine.local_settings import is_local_setting

HOST_COPIES = "thinwire-hosts"
"""The folder in the home of a machine of `--hosts` that has its copies of working folders."""
MAX_STAMPED = 20_000
"""A folder's stamp covers at most this many of its files, and so do the stamps of all folders."""
_VARIABLE = re.compile(rb"(?:environ\.get\(|environ\[|getenv\()\s*[\"'](\w+)[\"']")
_OUTPUT_NAME = re.compile(
    r"(?<![a-z])(out|outputs?|logs?|runs?|results?|metrics|history|progress|checkpoints?|ckpts?)"
    r"(?![a-z])|^thinwire-run-",
    re.IGNORECASE,
)
MAX_NEEDED = 200
SYSTEM_FOLDERS = ("/proc", "/sys", "/dev", "/etc", "/run", "/lib", "/usr/lib", "/usr/share")


class Inputs(NamedTuple):
    """The inputs of one process at its first step, by which a later start tells what has changed.

    Args:
        stamps: the `stamp_of` each file and folder, by its path.
        variables: the environment variables that the local modules read.
        has_resumed: whether the script has loaded a checkpoint, which is then among the files.
    """

    stamps: Mapping[str, str]
    variables: Sequence[str]
    has_resumed: bool


def report_inputs(channel: Channel, has_resumed: bool) -> None:
    """Tells the launcher this process's `Inputs`."""
    modules = local_modules().values()
    paths = [*modules, *named_files(sys.argv[1:]).values(), *read_files()]
    stamps = {}
    stamped = 0
    for path in dict.fromkeys(map(str, paths)):
        if stamped < MAX_STAMPED and (stamp := stamp_of(path)):
            stamps[path] = stamp
            stamped += int(stamp.partition(" ")[0])  # A stamp begins with its number of files.
    variables = [name for name in variables_in(modules) if _may_change_training(name, paths)]
    channel.mark(f"{INPUTS}.{os.getpid()}", json.dumps(Inputs(stamps, variables, has_resumed)))


def variables_in(sources: Iterable[Path]) -> list[str]:
    """Returns the names of the environment variables that some source files read."""
    names: set[str] = set()
    for file in sources:
        with suppress(OSError):
            names.update(map(bytes.decode, _VARIABLE.findall(file.read_bytes())))
    return sorted(names)


def stamp_of(path: str) -> str:
    """Returns the count, and a checksum of the sizes and times, of a file or a folder's files.

    It is "" if the path cannot be read.
    """
    try:
        if os.path.isdir(path):
            with os.scandir(path) as entries:
                visible = (entry for entry in entries if not entry.name.startswith("."))
                statuses = {entry.name: entry.stat() for entry in islice(visible, MAX_STAMPED)}
        else:
            statuses = {"": os.stat(path)}
    except OSError:
        return ""
    files = sorted((name, status.st_size, status.st_mtime_ns) for name, status in statuses.items())
    return f"{len(files)} {zlib.crc32(ascii(files).encode()):08x}"


def _may_change_training(variable: str, inputs: Sequence[Path]) -> bool:
    """Judges a variable that holds a path by whether inputs lie there, and others by their name."""
    value = os.environ.get(variable, "")
    if os.path.exists(value):
        return any(path.is_relative_to(os.path.abspath(value)) for path in inputs)
    return not is_local_setting(variable)


def local_modules() -> dict[str, Path]:
    """Returns the source file of each imported module that is not part of an installed package."""
    files = {}
    for name, module in list(sys.modules.items()):
        # A lazy module imports others when it is asked for an attribute.
        file = inspect.getattr_static(module, "__file__", None)
        if isinstance(file, str) and file.endswith(".py") and is_of_user(file):
            files[name] = Path(file).absolute()
    files.pop("__mp_main__", None)
    # A library may have generated a module in a temporary folder, under any name.
    return {name: file for name, file in files.items() if not _is_hidden(file)}


def named_files(arguments: Sequence[str]) -> dict[str, Path]:
    """Returns the inputs that a command's arguments name, by the option or their position."""
    files: dict[str, Path] = {}
    option = ""
    for argument in arguments:
        name, equals, value = argument.partition("=")
        if equals:
            option = name
        path = Path(os.path.abspath(value if equals else argument))
        if os.path.exists(path) and _is_input(path) and not _OUTPUT_NAME.search(option):
            files[option or f"path {len(files) + 1}"] = path
        option = argument if argument.startswith("-") and not equals else ""
    return files


def read_files() -> list[Path]:
    """Returns the files and folders that this process has read, other than the script's outputs."""
    return [*filter(_is_input, _read_paths())]


def needed_files() -> list[str]:
    """Returns the files that this process has read, and that a machine of `--hosts` must have, too.

    Those are the files of the working folder, by their relative paths, and in join mode all
    checkpoints. A cache, or a file that the command has written, may have another name on each
    machine.
    """
    machines = started_machines()
    needed = []
    for path in _read_paths():
        with suppress(OSError):
            is_older = machines is not None and path.stat().st_mtime < machines.started_at
            is_metadata = any(part.endswith((".egg-info", ".dist-info")) for part in path.parts)
            if not (is_older and path.is_file()) or is_cache(path) or is_metadata:
                continue
            if path.is_relative_to(Path.cwd()):
                needed.append(path.relative_to(Path.cwd()).as_posix())
            elif job_of_hosts() is None and is_checkpoint(path):
                needed.append(str(path))
    return needed[:MAX_NEEDED]


def why_lacking(needed: Sequence[str]) -> str:
    """Names the first of another machine's `needed_files` that this one lacks; "" if it has all."""
    read_names = {path.name for path in _read_paths()}
    for name in needed:
        # A path outside the working folder may be another one here.
        is_outside = bool(PureWindowsPath(name).anchor)
        if not (os.path.exists(name) or (is_outside and PureWindowsPath(name).name in read_names)):
            shown = one_line(name)
            fix = "Copy it to that host" if is_outside else f"Add --send {shown}"
            return f"it lacks {shown}, which the script reads on machine 0. {fix}"
    return ""


@cache
def _read_paths() -> list[Path]:
    """Returns the user's paths that this process has read and not written. Ends the record."""
    startup = sys.modules.get("thinwire_startup")
    # For each path, whether it was opened for writing.
    opened: dict[str, bool] = {} if startup is None else startup.OpenedFiles.take()
    with suppress(psutil.Error, OSError):
        for file in psutil.Process().open_files():
            # Only Linux tells the mode, and elsewhere the file may be a log.
            opened.setdefault(file.path, getattr(file, "mode", "w") != "r")
    # Python lists each folder from which it imports.
    of_imports = {os.path.abspath(folder) for folder in sys.path_importer_cache}
    read = (name for name, is_written in opened.items() if not (is_written or name in of_imports))
    modules = set(local_modules().values())
    files = (Path(name) for name in read if is_of_user(name))
    return [file for file in files if file not in modules]


def _is_input(file: Path) -> bool:
    """Returns False for what a script or a library keeps for itself, such as a checkpoint."""
    if Path.cwd().is_relative_to(file) or _is_hidden(file):
        return False
    return not has_output_name(file)


def has_output_name(file: Path) -> bool:
    """Returns whether a path, or one of its folders, is named like checkpoints or logs."""
    return any(map(_OUTPUT_NAME.search, _own_parts(file)))


def is_in_host_copy(path: Path) -> bool:
    """Returns whether `--hosts` keeps a path on this machine up to date."""
    return path.resolve().is_relative_to((Path.home() / HOST_COPIES).resolve())


def is_cache(file: Path) -> bool:
    """Returns whether a path is hidden, or has "cache" in its name or in that of a folder."""
    return _is_hidden(file) or any("cache" in part.lower() for part in _own_parts(file))


def _is_hidden(file: Path) -> bool:
    prefixes = ".", "__pycache__", "torchinductor_", "thinwire-"
    return any(part.startswith(prefixes) for part in _own_parts(file))


def _own_parts(file: Path) -> tuple[str, ...]:
    """Returns the parts of a path that it does not share with the working folder."""
    pairs = zip(file.parts, Path.cwd().parts, strict=False)
    shared = sum(1 for _ in takewhile(lambda pair: pair[0] == pair[1], pairs))
    return file.parts[shared:]


def is_of_user(file: str) -> bool:
    """Returns whether a file belongs neither to an installed package nor to the system."""
    return not file.startswith(_installed_folders()) and "-packages" + os.sep not in file


@cache
def _installed_folders() -> tuple[str, ...]:
    paths = sysconfig.get_paths()
    folders = [paths["stdlib"], paths["platstdlib"], paths["scripts"], *site.getsitepackages()]
    folders += [str(Path(__file__).parents[2]), *SYSTEM_FOLDERS]
    return tuple(folder + os.sep for folder in folders)
