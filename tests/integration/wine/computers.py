"""Two computers on loopback: this Linux, and a Windows Python under Wine."""

from __future__ import annotations

import os
import pty
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from tests.helpers.unpatched import users_environment

ROOT = Path(__file__).parents[3]
HOME = Path(os.environ.get("TEST_WINE", ""))
"""The folder of setup.sh."""
THINWIRE = ("-m", "thinwire.cli")
CPP_RUNTIME = "msvcp140,vcruntime140,vcruntime140_1,concrt140"
"""NumPy needs Microsoft's C runtime, and torch its C++ runtime. With Wine's, an exception in a hook
of the backward pass, such as a Ctrl-C, crashes even a plain script."""


def windows_path(path: Path) -> str:
    return "Z:" + str(path).replace("/", "\\")


def wine_environment() -> dict[str, str]:
    python = HOME / "python"
    return users_environment(
        WINEPREFIX=str(HOME / "prefix"),
        WINEDEBUG="-all",
        WINEPATH=";".join(map(windows_path, (python, python / "Library" / "bin"))),
        WINEDLLOVERRIDES=f"mscoree,mshtml=;winedbg.exe=;ucrtbase=n,b;{CPP_RUNTIME}=n",
        KMP_AFFINITY="disabled",  # Else torch's OpenMP aborts.
        PYTHONPATH=";".join(map(windows_path, (ROOT / "src", ROOT))),
    )


@contextmanager
def wine_server() -> Iterator[None]:
    """Starts Wine's services, which would otherwise keep the first program's pipes open."""
    quiet = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)

    def run(*words: str) -> None:
        subprocess.run(words, env=wine_environment(), start_new_session=True, check=False, **quiet)

    run("wineserver", "--persistent")
    run("wine", "cmd", "/c", "exit")
    try:
        yield
    finally:
        run("wineserver", "--kill")


class Program:
    """A running program, whose standard input is a terminal."""

    def __init__(self, words: list[str], folder: Path, environment: dict[str, str]) -> None:
        self.output = ""
        self._keyboard, terminal = pty.openpty()
        self.process = subprocess.Popen(
            ["setsid", "--ctty", *words], cwd=folder, env=environment,
            stdin=terminal, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip
        os.close(terminal)
        self._log = folder.with_suffix(".log")
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        with self.process.stdout as pipe, self._log.open("ab", 0) as log:
            for line in pipe:
                log.write(line)
                self.output += line.decode(errors="replace").replace("\r\n", "\n")

    def press_ctrl_c(self) -> None:
        os.write(self._keyboard, b"\x03")

    def wait(self, seconds: float = 600) -> int:
        code = self.process.wait(seconds)
        self._reader.join(5)
        return code

    def close(self) -> None:
        self.process.kill()
        self.wait()
        os.close(self._keyboard)


class Computer:
    """Runs programs in a folder of its own."""

    def __init__(self, folder: Path, is_windows: bool) -> None:
        self.folder = folder
        self.is_windows = is_windows
        self._programs: list[Program] = []
        folder.mkdir()

    def path(self, path: Path) -> str:
        return windows_path(path) if self.is_windows else str(path)

    def write(self, name: str, text: str) -> None:
        """Writes a file with this system's line ends."""
        newline = "\r\n" if self.is_windows else "\n"
        (self.folder / name).write_text(text, encoding="utf-8", newline=newline)

    def python(self, *arguments: str, **variables: str) -> Program:
        if self.is_windows:
            words = ["wine", str(HOME / "python" / "python.exe")]
            environment = wine_environment()
        else:
            words = [sys.executable]
            environment = users_environment()
        environment = {k: v for k, v in environment.items() if not k.lower().endswith("_proxy")}
        environment["XDG_CACHE_HOME"] = self.path(self.folder / "cache")
        environment |= {"PYTHONUNBUFFERED": "1", **variables}
        self._programs.append(Program([*words, *arguments], self.folder, environment))
        return self._programs[-1]

    def run(self, options: list[str], script: list[str], **variables: str) -> Program:
        """Starts `thinwire run`."""
        python = "python" if self.is_windows else sys.executable
        return self.python(*THINWIRE, "run", *options, python, *script, **variables)

    def ask(self, *arguments: str, **variables: str) -> str:
        """Returns the output of a command of thinwire, which must succeed."""
        program = self.python(*THINWIRE, *arguments, **variables)
        assert program.wait() == 0, program.output
        return program.output

    def processes(self) -> list[psutil.Process]:
        """Returns the Python processes that run in its folder."""
        found = []
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if Path(process.cwd()) == self.folder and "python" in process.name():
                    found.append(process)
        return found

    def close(self) -> None:
        for process in self.processes():
            with suppress(psutil.Error):
                process.kill()
        for program in self._programs:
            program.close()
