"""Once warm, every compiled kernel is on disk, and `doctor` counts them all."""

from __future__ import annotations

import errno
import fcntl
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

from thinwire.cli.doctor import examine_kernels
from thinwire.kernels import cpu


def test_every_kernel_is_on_disk_once_warm() -> None:
    found = examine_kernels(False)
    assert found["compiled"] == found["kernels"]


def test_no_file_of_kernels_is_left_out_of_the_count() -> None:
    from thinwire.kernels.cpu.support import KERNELS

    files = Path(cpu.__file__).parent.glob("*.py")
    compiled = {file.stem for file in files if re.search(r"^@kernel$", file.read_text(), re.M)}
    assert compiled == {kernel.py_func.__module__.rpartition(".")[2] for kernel in KERNELS}


def test_a_second_compiler_that_cannot_start_is_no_error(monkeypatch) -> None:
    monkeypatch.setattr(sys, "executable", None)
    with cpu._beside():
        pass


@pytest.mark.parametrize("lacks", [errno.ENOLCK, errno.ENOSYS])
def test_a_disk_that_locks_nothing_is_no_error(
    lacks: int, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def flock(file: int, how: int) -> None:
        raise OSError(lacks, os.strerror(lacks))

    monkeypatch.setattr(fcntl, "flock", flock)
    with cpu._in_turn(tmp_path):
        pass


@pytest.mark.exhaustive
def test_processes_take_turns_for_one_folder_and_not_for_another(tmp_path: Path) -> None:
    program = """
import sys
from pathlib import Path
from thinwire.kernels import cpu
with cpu._in_turn(Path(sys.argv[1])):
    print("compiles")
"""
    with cpu._in_turn(tmp_path / "one"):
        beside, same = (
            subprocess.Popen(
                [sys.executable, "-c", program, str(tmp_path / folder)], stdout=subprocess.PIPE
            )
            for folder in ("other", "one")
        )
        assert beside.communicate(timeout=60)[0] == b"compiles\n"
        with pytest.raises(subprocess.TimeoutExpired):
            same.wait(0.2)
    assert same.communicate(timeout=60)[0] == b"compiles\n"


def compiler_beside(parent: int) -> str | None:
    for child in Path(f"/proc/{parent}/task/{parent}/children").read_text().split():
        # Imports start short-lived programs, too.
        with suppress(FileNotFoundError, ProcessLookupError):
            command, maps = (Path("/proc", child, f).read_bytes() for f in ("cmdline", "maps"))
            # Until it runs Python, the parent is inside `Popen`, and has no handle to it.
            if b"compile_others" in command and b"libtorch" in maps:
                return child
    return None


@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform != "linux", reason="reads the children of a process from /proc")
@pytest.mark.parametrize("end", [signal.SIGINT, signal.SIGKILL])
def test_the_process_that_compiles_beside_ends_with_the_first(tmp_path: Path, end: int) -> None:
    warming = subprocess.Popen(
        [sys.executable, "-c", "from thinwire.kernels import cpu; cpu.warm()"],
        env={**os.environ, "NUMBA_CACHE_DIR": str(tmp_path)}, stderr=subprocess.PIPE,
    )  # fmt: skip
    until = time.monotonic() + 120
    while not (beside := compiler_beside(warming.pid)):
        assert time.monotonic() < until
        time.sleep(0.05)
    while warming.poll() is None and time.monotonic() < until:
        # Python passes over one that comes amid a callback of the compiler's. Another must not
        # come while it ends the second process, which takes a busy machine seconds.
        warming.send_signal(end)
        with suppress(subprocess.TimeoutExpired):
            warming.wait(10)
    _, said = warming.communicate(timeout=30)
    if end == signal.SIGINT:
        assert said.splitlines()[-1] == b"KeyboardInterrupt"
        assert not Path(f"/proc/{beside}").exists()
    # Once the first is gone it is nobody's, and may be a zombie until somebody looks.
    stat = Path(f"/proc/{beside}/stat")
    while stat.exists() and ") Z" not in stat.read_text() and time.monotonic() < until:
        time.sleep(0.05)
    assert time.monotonic() < until
