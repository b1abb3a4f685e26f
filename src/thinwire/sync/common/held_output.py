"""Holds back what a script writes while it fast-forwards through steps that the run has taken.

The script then has the weights of a later step than it believes, so its checkpoints and metrics
would be false. It must still find the files that it has written, since it may rename or load them.

    a file that exists         is not overwritten, renamed or removed
    a new file                 is written, and the launcher removes it when the command ends
    lines for `loss.csv`       go to a second file, whose name ends in `SUFFIX`
    printed lines              begin with `PREFIX`
    TensorBoard, W&B, MLflow   receive nothing

Neither hidden files nor caches are affected. Nor is a thread that was already running, since it may
still be saving a true checkpoint. A file that is opened with "r+" is left alone, since
`numpy.memmap` opens a dataset that way.
"""

from __future__ import annotations

import builtins
import inspect
import io
import os
import shutil
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import IO, Any, NamedTuple
from weakref import ref

from thinwire.base.callers import package_of
from thinwire.base.command import command_options
from thinwire.base.heap import objects_of
from thinwire.coordination.machine.fast_forward import FastForwardListing, hidden_path
from thinwire.coordination.machine.inputs import is_cache
from thinwire.trainers.patch import replaced

PREFIX = "[catching up] "
SUFFIX = ".catch-up"


class CompiledWriter(NamedTuple):
    """A function that writes a whole file without Python's `open`.

    Args:
        module, class_name, name: identify the function. Only a method has a `class_name`.
        position, keyword: identify the argument that is the file's path.
    """

    module: str
    class_name: str
    name: str
    position: int
    keyword: str


COMPILED_WRITERS = (
    CompiledWriter("torch", "", "save", 1, "f"),
    CompiledWriter("torch.jit._script", "RecursiveScriptModule", "save", 1, "f"),
    CompiledWriter("torch.jit._script", "ScriptModule", "save", 1, "f"),
    CompiledWriter("torch.export", "", "save", 1, "f"),
    CompiledWriter("safetensors.torch", "", "serialize_file", 1, "filename"),
    CompiledWriter("safetensors.numpy", "", "serialize_file", 1, "filename"),
    CompiledWriter("pyarrow.parquet", "", "write_table", 1, "where"),
    CompiledWriter("cv2", "", "imwrite", 0, "filename"),
)
METRIC_SINKS = (
    ("torch.utils.tensorboard.writer", "FileWriter", "add_summary"),
    ("tensorboardX.writer", "FileWriter", "add_summary"),
    ("wandb", "", "log"),
    ("wandb.sdk.wandb_run", "Run", "log"),
    ("mlflow", "", "log_metric"),
    ("mlflow", "", "log_metrics"),
)
"""The module, the class if there is one, and the name of each function that records metrics."""
OWN_WRITERS = ("thinwire", "numba", "triton", "tempfile", "importlib", "multiprocessing")
"""The packages whose files are never a script's output."""
Call = Callable[..., Any]


class HeldOutput:
    """Holds back a script's output, from its construction until `close`.

    Args:
        is_loading: returns whether a dataset is running, whose files are a cache of its samples.
        listing: lists the paths that the launcher must remove or restore.

    Attributes:
        new_paths: the files and folders that the script has created meanwhile.
    """

    def __init__(self, is_loading: Callable[[], bool], listing: FastForwardListing) -> None:
        self._listing = listing
        self.new_paths: set[Path] = set()
        self._is_loading = is_loading
        self._process = os.getpid()
        self._earlier_threads = {*threading.enumerate()} - {threading.main_thread()}
        # Held during each patched call, so that `close` does not come in the middle of one.
        self._lock = threading.RLock()
        self._is_closed = False
        # The existing paths that the script has tried to remove in this step, and that are kept.
        self._spared: set[Path] = set()
        # What to do at the end with each file that is still open.
        self._open_files: list[tuple[ref[IO[Any]], Callable[[IO[Any]], None]]] = []
        self._os_rename = os.rename
        self._undo = ExitStack()
        self._divert_open_files()
        self._patch_files()
        self._patch_libraries()
        self._mark_printed_lines()

    def _patch_libraries(self) -> None:
        """Holds back the output of the libraries that the script has imported so far."""
        for module, class_name, name, position, keyword in COMPILED_WRITERS:
            self._patch_library(module, class_name, name, partial(self._write, position, keyword))
        self._patch_library("h5py", "File", "__init__", self._open_hdf5)
        for module, class_name, name in METRIC_SINKS:
            self._patch_library(module, class_name, name, lambda *_, **__: None)

    def _patch_library(self, module: str, class_name: str, name: str, replacement: Call) -> None:
        owner = sys.modules.get(module)
        owner = getattr(owner, class_name, None) if class_name else owner
        if owner is not None and hasattr(owner, name):
            self._patch(owner, name, replacement)

    def step_ends(self) -> None:
        """Runs after each step that the script has fast-forwarded."""
        self._spared.clear()
        self._open_files = [entry for entry in self._open_files if entry[0]() is not None]

    def close(self) -> None:
        """Lets the script write as usual, also through the files that it has opened meanwhile."""
        with self._lock:
            self._is_closed = True
        self._undo.close()
        for reference, release in self._open_files:
            if (file := reference()) is not None and not file.closed:
                file.flush()
                release(file)

    def _patch(self, owner: Any, name: str, replacement: Call) -> None:
        """Until `close`, sends the script's calls of a function to `replacement(original, ...)`."""
        original = getattr(owner, name)

        def patched(*args: Any, **kwargs: Any) -> Any:
            if self._is_script_writing():
                with self._lock:
                    if not self._is_closed:  # The script may have kept a reference to `patched`.
                        return replacement(original, *args, **kwargs)
            return original(*args, **kwargs)

        self._undo.enter_context(replaced(owner, name, patched))

    def _is_script_writing(self) -> bool:
        """Returns whether the nearest caller outside this module and the stdlib is the script."""
        thread = threading.current_thread()
        is_other_thread = thread in self._earlier_threads or thread.name.startswith("thinwire-")
        if os.getpid() != self._process or is_other_thread:
            return False
        frame = inspect.currentframe()
        while frame is not None and frame.f_globals is globals():
            frame = frame.f_back
        while frame is not None and package_of(frame) in sys.stdlib_module_names:
            if package_of(frame) in OWN_WRITERS:
                return False
            frame = frame.f_back
        if frame is None:  # As in `Thread(target=torch.save)`.
            return thread is not threading.main_thread()
        return not (package_of(frame) in OWN_WRITERS or self._is_loading())

    # Whole files.

    def _patch_files(self) -> None:
        for owner in (builtins, io):
            self._patch(owner, "open", self._open)
        for name in ("link", "symlink"):
            self._patch(os, name, partial(self._write, 1, "dst"))
        for name in ("mkstemp", "mkdtemp", "NamedTemporaryFile"):
            self._patch(tempfile, name, self._make_temporary)
        self._patch(os, "remove", self._remove)
        self._patch(shutil, "rmtree", self._remove)
        self._patch(os, "rename", self._rename)
        self._patch(os, "replace", self._rename)
        self._patch(os, "unlink", self._remove)
        self._patch(os, "mkdir", self._make_folder)

    def _is_protected(self, path: Path | None) -> bool:
        """Returns whether a path has existed before, and so may hold a true checkpoint."""
        return path is not None and path.exists() and not self._is_new(path)

    def _is_new(self, path: Path) -> bool:
        return not self.new_paths.isdisjoint([path, *path.parents])

    def _note_if_new(self, path: Path | None) -> None:
        if path is not None and not os.path.lexists(path):
            self._note(path)

    def _note(self, path: Path) -> None:
        self.new_paths.add(path)
        self._listing.add(path)

    def _make_temporary(self, make: Call, *args: Any, **kwargs: Any) -> Any:
        """Wraps a function of `tempfile`, whose result the script may rename to a checkpoint."""
        result = make(*args, **kwargs)
        name = result[1] if isinstance(result, tuple) else getattr(result, "name", result)
        if (path := _output_path(name)) is not None:
            self._note(path)
        return result

    def _write(self, position: int, keyword: str, write: Call, /, *args: Any, **kwargs: Any) -> Any:
        """Wraps a function that writes the path in the argument with this position or keyword."""
        path = _output_path(args[position] if len(args) > position else kwargs.get(keyword))
        if self._is_protected(path):
            return None
        self._note_if_new(path)
        return write(*args, **kwargs)

    def _open_hdf5(
        self, initialize: Call, file: Any, name: Any, mode: str = "r", *args: Any, **kwargs: Any
    ) -> None:
        """Wraps `h5py.File`. An overwrite goes to a second file, as the script may keep it open."""
        path = None if mode.startswith("r") else _output_path(name)
        if path is not None and mode == "w" and self._is_protected(path):
            name = path = _held_log(path)
        self._note_if_new(path)
        initialize(file, name, mode, *args, **kwargs)

    def _make_folder(self, make: Call, path: Any, *args: Any, **kwargs: Any) -> Any:
        output = _output_path(path)
        if output in self._spared:  # The script believes that it has removed this folder.
            return None
        self._note_if_new(output)
        return make(path, *args, **kwargs)

    def _rename(self, rename: Call, src: Any, dst: Any, **kwargs: Any) -> None:
        if self._is_protected(_output_path(src)):
            return
        if self._is_protected(_output_path(dst)):
            (shutil.rmtree if os.path.isdir(src) else os.remove)(src)
            return
        target = _output_path(dst)
        self._note_if_new(target)
        rename(src, dst, **kwargs)
        for path in target.rglob("*") if target is not None and target.is_dir() else ():
            self._note(path)

    def _remove(self, remove: Call, path: Any, *args: Any, **kwargs: Any) -> None:
        """Wraps a removal. An existing path is spared at first, and hidden on a second attempt."""
        output = None if kwargs.get("dir_fd") is not None else _output_path(path)
        if output is None or not self._is_protected(output):
            remove(path, *args, **kwargs)
        elif output not in self._spared:
            self._spared.add(output)
        else:
            # A loop that removes the oldest file until few are left would otherwise never end.
            self._spared.remove(output)
            self._listing.add_hidden(output)
            self._os_rename(output, hidden_path(output))

    # Open files.

    def _open(self, open_file: Call, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        """Wraps `open`. Appended lines go to a second log, and an overwrite to a temporary file.

        `release` is what `close` does to the file if it is still open, so that it reaches `path`.
        """
        path = None if "r" in mode or "opener" in kwargs else _output_path(file)
        release: Callable[[IO[Any]], None]
        if path is None or ("a" in mode and not _is_log(path, mode)):
            return open_file(file, mode, *args, **kwargs)
        if "a" in mode:
            kwargs["opener"] = lambda *_: _descriptor_of(str(_held_log(path)), "a+")
            release = partial(_switch_to, path, "a+")
        elif "w" in mode and self._is_protected(path) and path.is_file():
            kwargs["opener"] = lambda *_: _open_temporary()
            release = partial(_switch_to, path, "w+")
        else:
            self._note_if_new(path)
            release = partial(self._start_anew, path)
        opened = open_file(file, mode, *args, **kwargs)
        self._open_files.append((ref(opened), release))
        return opened

    def _start_anew(self, path: Path, file: IO[Any]) -> None:
        """Empties a new log that the script keeps writing, and lets it stay."""
        if isinstance(file, io.TextIOWrapper) and path in self.new_paths:
            self.new_paths.remove(path)
            self._listing.add(path, stamp="")  # No file has this stamp, so it stays.
            with open(f"{path}{SUFFIX}", "ab") as held_lines:
                held_lines.write(path.read_bytes())
            file.seek(0)
            file.truncate()

    def _divert_open_files(self) -> None:
        """Points the logs that are already open at their second files, until `close`."""
        for file, path in _open_logs():
            if not _is_log(path, "a"):
                continue
            file.flush()
            descriptor = file.fileno()
            self._undo.callback(_restore, ref(file), os.dup(descriptor))
            _switch_to(_held_log(path), "a", file)

    # Printed lines.

    def _mark_printed_lines(self) -> None:
        for stream in {sys.stdout, sys.stderr}:
            if hasattr(stream, "__dict__"):
                self._undo.enter_context(replaced(stream, "write", _LineMarker(stream.write)))


class _LineMarker:
    """Wraps a stream's `write`, and begins each of the script's lines with `PREFIX`."""

    def __init__(self, write: Callable[[str], int]) -> None:
        self._write = write
        self._process = os.getpid()
        self._is_at_line_start = True

    def __call__(self, text: str) -> int:
        # A progress bar returns to the start of its line, and must keep its width.
        is_marked = os.getpid() == self._process and not text.startswith(("thinwire: ", "\r"))
        lines = []
        for line in text.splitlines(keepends=True):
            needs_prefix = is_marked and self._is_at_line_start and line != "\n"
            lines.append(PREFIX + line if needs_prefix else line)
            self._is_at_line_start = line.endswith("\n")
        self._write("".join(lines))
        return len(text)


def _is_log(path: Path, mode: str) -> bool:
    """Returns whether appended data is a log. Otherwise the script may need to read it back."""
    return bool(path.suffix and "b" not in mode)


def _held_log(path: Path) -> Path:
    return Path(f"{path}{SUFFIX}")


def _output_path(file: Any) -> Path | None:
    """Returns the absolute path of an output; None for a cache, a device or an open file."""
    if not isinstance(file, str | os.PathLike):
        return None
    path = Path(os.path.abspath(os.fsdecode(file)))
    is_special = path.exists() and not (path.is_file() or path.is_dir())
    return None if is_special or path.is_relative_to("/dev") or is_cache(path) else path


def _open_logs() -> Iterator[tuple[io.TextIOWrapper, Path]]:
    """Yields the text files that the script has open for writing, each with its path."""
    for file in objects_of(io.TextIOWrapper, None):
        with suppress(ValueError, OSError, AttributeError):  # The file may be closed.
            path = _output_path(file.name)
            # Descriptors 0 to 2 are the standard streams.
            is_written = file.writable() and not file.readable() and file.fileno() > 2
            if path is not None and is_written and str(path) != command_options().get("log"):
                yield file, path


def _descriptor_of(path: str, mode: str) -> int:
    with io.FileIO(path, mode) as file:  # `open` is patched.
        return os.dup(file.fileno())


def _open_temporary() -> int:
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


def _switch_to(path: Path, mode: str, file: IO[Any]) -> None:
    """Makes an open file write to another path from now on."""
    descriptor = _descriptor_of(str(path), mode)
    os.dup2(descriptor, file.fileno(), inheritable=False)
    os.close(descriptor)


def _restore(reference: ref[io.TextIOWrapper], descriptor: int) -> None:
    """Makes a file that is still open write to `descriptor` again, which is then closed."""
    if (file := reference()) is not None and not file.closed:
        file.flush()
        os.dup2(descriptor, file.fileno(), inheritable=False)
    os.close(descriptor)
