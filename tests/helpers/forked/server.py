"""Forks a program for each client, until standard input closes: `server.py LISTENER MODULES`.

A program ends as in a new Python: with its traceback, its threads and its `atexit` functions.
"""

from __future__ import annotations

import ctypes
import fcntl
import gc
import marshal
import os
import runpy
import select
import signal
import socket
import sys
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType

import numpy as np
import torch

from thinwire.base.command import bandwidth_limit
from thinwire.kernels import cpu
from thinwire.script.join_mode.process.store import TRAFFIC
from thinwire.script.startup import thinwire_startup

ALWAYS = (
    "torch._dynamo", "torch.distributed.run", "thinwire.local_steps.optimizer",
    "thinwire.script.join_mode.world", "thinwire.script.join_mode.data.sweeps",
    "thinwire.script.ddp_mode.world", "thinwire.sync.connect.run", "thinwire._api",
)  # fmt: skip


def serve(listener: socket.socket) -> tuple[bytes, list[int]]:
    """Returns only in a fork, with its request and files. Kills a fork whose client is gone."""
    forks: dict[socket.socket, int] = {}
    while True:
        ready, _, _ = select.select([0, listener, *forks], [], [], 0.05 if forks else None)
        for client, pid in list(forks.items()):
            if gone := client in ready or 0 in ready:
                os.kill(pid, signal.SIGKILL)
            ended, status = os.waitpid(pid, 0 if gone else os.WNOHANG)
            if ended:
                tell(client, os.waitstatus_to_exitcode(status))
                del forks[client]
                client.close()
        if 0 in ready:
            os._exit(0)
        if listener in ready:
            client, _ = listener.accept()
            request, files, _, _ = socket.recv_fds(client, 1 << 20, 64)
            if not request:
                client.close()
                continue
            if not (pid := os.fork()):
                for each in (listener, client, *forks):
                    each.close()
                return request, files
            forks[client] = pid
            tell(client, pid)
            for file in files:
                os.close(file)


def tell(client: socket.socket, number: int) -> None:
    with suppress(ConnectionError):
        client.send(b"%d" % number)


def take_over(request: bytes, files: list[int]) -> list[str]:
    """Gives this fork what a child of the client would inherit; returns its arguments."""
    arguments, environment, folder, numbers = marshal.loads(request)
    os.setsid()
    if not os.path.samestat(os.fstat(files[0]), Path("/proc/self/ns/net").stat()):
        assert ctypes.CDLL(None).setns(files[0], 0) == 0, "cannot join the command's network"
    # First out of the way, since a file may have arrived under the number of another.
    moved = [fcntl.fcntl(file, fcntl.F_DUPFD, max(numbers) + 1) for file in files[1:]]
    for file in files:
        os.close(file)
    for file, number in zip(moved, numbers, strict=True):
        os.dup2(file, number)
        os.close(file)
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(folder)
    # Ranks must not agree merely because they have one parent.
    torch.seed()
    np.random.seed()
    if "THINWIRE_RUN" in environment:
        patch_as_the_prefix_does()
    return arguments


def patch_as_the_prefix_does() -> None:
    """Does for the modules that are imported already what `thinwire run` does at their import."""
    sys.modules["thinwire_startup"] = thinwire_startup
    thinwire_startup.install()
    TRAFFIC.__init__(bandwidth_limit())
    for name in thinwire_startup.AWAITED:
        if name in sys.modules:
            thinwire_startup._patch_imported(name, sys.modules[name])


def run(first: str, *rest: str) -> None:
    """Runs `[-u] FILE`, `-m MODULE` or `-c CODE`, with arguments."""
    if first == "-u":
        run(*rest)
    elif first == "-m":
        sys.argv[:], sys.path[0] = rest, str(Path.cwd())
        sys.modules.pop(rest[0], None)
        runpy.run_module(rest[0], run_name="__main__", alter_sys=True)
    else:
        main = sys.modules["__main__"] = ModuleType("__main__")
        if first == "-c":
            sys.argv[:], sys.path[0], source = [first, *rest[1:]], "", rest[0]
        else:
            sys.argv[:], sys.path[0] = [first, *rest], str(Path(first).resolve().parent)
            main.__file__, source = first, Path(first).read_bytes()
        exec(compile(source, first, "exec", dont_inherit=True), vars(main))


if __name__ == "__main__":
    for name in (*ALWAYS, *sys.argv[2:]):
        if find_spec(name.partition(".")[0]):
            import_module(name)
    cpu.warm()
    # Else each fork's first search or collection of objects would copy all pages of this process.
    gc.freeze()
    print("ready")
    run(*take_over(*serve(socket.socket(fileno=int(sys.argv[1])))))
