"""Compiled kernels on disk: one file for each kernel and the types it is called with.

Numba's own cache keeps an index beside the code. If two hosts change it at the same time, two
entries may name one file, and Numba reads only folders that it may write. Here no file depends on
another. Its name is derived from the kernel's code (see `made_of`), the types and the processor; a
checksum shows whether it is complete; and it appears atomically. So any number of hosts may start
from one disk without a lock, and everybody who may read an installation uses the kernels that its
owner has compiled. A kernel is compiled again when it changes, not when another one does, nor when
it moves to another file.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import io
import os
import pickle
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any

import llvmlite
import numba
import numpy as np

from thinwire.base.platforms import native
from thinwire.base.private_apis.numba import (
    REBUILD_ENVIRONMENT,
    NullCache,
    environment,
    function_behind,
    machine,
    prepare_to_load,
    rebuilt,
    serialized,
    user_cache_folder,
)
from thinwire.base.warning import warn_once

# This part of Numba has no type annotations.
_CONFIG: Any = numba.config
_CHECK = 32
"""The size in bytes of the checksum at the start of a cache file."""
HOME = Path(__file__).parents[1]
"""The folder of `thinwire.kernels`; compiled kernels are in its `__pycache__` if possible."""


class KernelCache(NullCache):  # type: ignore[misc, unused-ignore]
    """Loads and stores the compiled code of one kernel, instead of Numba's own cache.

    Args:
        function: the kernel before it is compiled.
        options: the options with which it is compiled.
    """

    def __init__(self, function: FunctionType, options: dict[str, Any]) -> None:
        self._function = function
        self._options = options

    @property
    def cache_path(self) -> str:
        """The first folder that is searched."""
        return str(folders(HOME)[0])

    def load_overload(self, sig: Any, target_context: Any) -> Any:
        """Returns the code compiled for these types, or None if no file holds it."""
        prepare_to_load(target_context)
        name = self._file(sig)
        for folder in folders(HOME):
            # Skip folders that are missing or may not be read, and code that refers to a type
            # which has moved.
            with contextlib.suppress(OSError, ImportError, AttributeError):
                data = (folder / name).read_bytes()
                if data[:_CHECK] == _check(data[_CHECK:]):
                    parts = _Unpickler(io.BytesIO(data[_CHECK:])).load()
                    return rebuilt(parts, self._function.__module__, target_context)
        return None

    def save_overload(self, sig: Any, data: Any) -> None:
        """Saves the code compiled for these types in the first folder that can be written."""
        if (code := serialized(data)) is not None:
            keep(HOME, self._file(sig), _check(code) + code)

    def on_disk(self) -> bool:
        """Returns whether this kernel is compiled on disk, for any types."""
        return any(
            name.startswith(self.name) and name.endswith(".nbc")
            for folder in folders(HOME)
            for name in _names(folder)
        )

    def _file(self, sig: Any) -> str:
        return f"{self.name}{hashlib.sha256(str(sig).encode()).hexdigest()[:16]}.nbc"

    @functools.cached_property
    def name(self) -> str:
        """The common prefix of the names of this kernel's cache files."""
        # Hosts of several kinds may share a disk: each finds the code for its own processor.
        made = f"{_compiler()} {self._options} {made_of(self._function)}"
        digest = hashlib.sha256(made.encode()).hexdigest()[:16]
        return f"{self._function.__qualname__}.{digest}."


class _Unpickler(pickle.Unpickler):
    """Reads compiled code even if its kernel has moved to another file since."""

    def find_class(self, module: str, name: str) -> Any:
        if name == REBUILD_ENVIRONMENT:
            return environment
        return super().find_class(module, name)


def _check(code: bytes) -> bytes:
    return hashlib.sha256(code).digest()


def _names(folder: Path) -> list[str]:
    with contextlib.suppress(OSError):
        return os.listdir(folder)
    return []


@functools.cache
def _compiler() -> str:
    """Returns the compiler's versions, whether it checks bounds, and the kind of machine."""
    versions = sys.implementation.cache_tag, numba.__version__, llvmlite.__version__
    return f"{versions} {_CONFIG.BOUNDSCHECK} {machine()}"


@functools.cache
def folders(home: Path) -> tuple[Path, ...]:
    """Returns the folders that may hold compiled kernels, in the order in which they are searched.

    That is NUMBA_CACHE_DIR alone if it is set and can be written; otherwise a folder beside the
    sources, and then the user's own cache.

    Args:
        home: the folder of the sources.
    """
    chosen = [Path(_CONFIG.CACHE_DIR, "thinwire")] if _CONFIG.CACHE_DIR else []
    if chosen and not _refusal(chosen[0]):
        return tuple(chosen)
    own = Path(user_cache_folder(), "thinwire")
    # For a user without a home the path begins with "~", which would be in the current folder.
    return *chosen, home / "__pycache__", *([own] if own.is_absolute() else []), *_TEMPORARY


_TEMPORARY: list[Path] = []


def add_temporary(folder: Path) -> None:
    """Adds a fallback folder for compiled kernels, for a process that cannot write to the others.

    Args:
        folder: a folder that nobody else may write to, since the code in it is run.
    """
    _TEMPORARY.append(folder)
    folders.cache_clear()


def writable(home: Path) -> Path | None:
    """Returns the folder to which compiled kernels are written, or None if there is none."""
    return next((folder for folder in folders(home) if not _refusal(folder)), None)


def _refusal(folder: Path) -> str:
    """Returns why a folder cannot be written, or "" if it can; creates it if it is missing."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=folder).close()
    except OSError as error:
        return f"{folder}: {error.strerror}"
    return ""


def lacking(home: Path, problems: Sequence[str] = ()) -> str:
    """Returns the warning for a process that cannot save compiled kernels in any folder.

    Args:
        home: the folder of the sources.
        problems: why each folder cannot be written; found out here if not given.
    """
    reasons = "; ".join(problems or map(_refusal, folders(home)))
    return (
        "compiled kernels cannot be saved in any folder, so each process compiles its own, which "
        f"takes minutes ({reasons}): set NUMBA_CACHE_DIR to a folder that can be written"
    )


def has(home: Path, name: str) -> bool:
    """Returns whether one of the folders holds a file of that name."""
    return any(os.path.exists(folder / name) for folder in folders(home))


def processor_has(*features: str) -> bool:
    """Returns whether the processor for which kernels are compiled has these features of LLVM."""
    _, _, listed = machine()
    return {f"+{feature}" for feature in features} <= set(listed.split(","))


def keep(home: Path, name: str, data: bytes) -> None:
    """Writes a file to the first folder that can be written; logs a warning once if none can."""
    problems: list[str] = []
    for folder in folders(home):
        try:
            folder.mkdir(parents=True, exist_ok=True)
            _write(folder / name, data)
        except OSError as error:
            problems.append(f"{folder}: {error.strerror}")
        else:
            if problems and _CONFIG.CACHE_DIR:
                warn_once(
                    "slow-kernels",
                    f"compiled kernels are saved in {folder}, not in NUMBA_CACHE_DIR "
                    f"({problems[0]})",
                )
            return
    warn_once("slow-kernels", lacking(home, problems))


def _write(file: Path, data: bytes) -> None:
    """Atomically writes a file that other users may read."""
    handle, part = tempfile.mkstemp(dir=file.parent, prefix=file.name, suffix=".part")
    try:
        with open(handle, "wb") as written:
            written.write(data)
        with contextlib.suppress(OSError):  # Some disks have no file modes.
            Path(part).chmod(0o644)
        native.replace(Path(part), file)
    except BaseException:
        os.unlink(part)
        raise


def made_of(function: FunctionType) -> str:
    """Returns a digest of a function's code, and of all values and functions that it refers to.

    Compiled code contains the constants that a kernel refers to and the functions that it calls,
    whatever file they are from.
    """
    found: dict[FunctionType, str] = {}
    waiting = [function]
    while waiting:
        if (part := waiting.pop()) not in found:
            found[part], others = _described(part)
            waiting += others
    return hashlib.sha256("\n".join(sorted(found.values())).encode()).hexdigest()


@functools.cache
def _described(function: FunctionType) -> tuple[str, tuple[FunctionType, ...]]:
    """Returns a description of a function, and the functions of thinwire that it refers to."""
    cells = [cell.cell_contents for cell in function.__closure__ or ()]
    named = [
        (name, function.__globals__[name])
        for code in _codes(function.__code__)
        for name in code.co_names
        if name in function.__globals__
    ]
    words, functions = [function.__qualname__, repr(function.__defaults__)], []
    for code in _codes(function.__code__):
        constants = [c for c in code.co_consts if not isinstance(c, CodeType)]
        words.append(f"{code.co_code.hex()} {code.co_names} {code.co_varnames} {constants}")
    for name, value in [*named, *enumerate(cells)]:
        inner = function_behind(value)
        ours = isinstance(inner, FunctionType) and inner.__module__.startswith("thinwire.")
        if ours:
            functions.append(inner)
        words.append(f"{name} {_value(inner)} {getattr(value, 'targetoptions', '')}")
    return "\n".join(words), tuple(functions)


def _codes(code: CodeType) -> Iterator[CodeType]:
    """Yields a code object and, recursively, the code objects of the functions defined in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _codes(constant)


def _value(value: Any) -> str:
    if isinstance(value, np.ndarray):
        return f"{value.dtype} {value.shape} {value.tobytes().hex()}"
    if isinstance(value, ModuleType) and value.__name__.startswith("thinwire"):
        raise TypeError(f"a kernel refers to {value.__name__}: import the names that it needs")
    if isinstance(value, FunctionType) and value.__module__.startswith("thinwire."):
        return value.__name__  # Its code is described separately; its file does not matter.
    if isinstance(value, ModuleType | FunctionType | type):
        return f"{getattr(value, '__module__', '')} {value.__name__}"
    return f"{type(value).__name__} {value!r}"
