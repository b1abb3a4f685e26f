"""A Python that starts at once: each program is forked from a server that has imported torch.

A new Python takes seconds to import torch and load the kernels. Put `forked.python()` into a
command in place of `sys.executable`. The program gets the command's arguments, environment, folder,
open files, network namespace and signals, and the command ends as the program does.

Keep `sys.executable` for what happens during imports or depends on variables that they read, and
where a test needs the program's process id or sends it SIGSTOP. Tests of the import hook and of
the manual keep it, too: under `thinwire run` a fork is patched only after the server's imports.
"""

from __future__ import annotations

import atexit
import functools
import os
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).parent
PYTHON = sys.executable
TRAINERS = ("transformers.trainer", "accelerate", "lightning.pytorch")
AT_IMPORT = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}


@functools.cache
def python(*modules: str) -> str:
    """Returns the path of a Python that has one thread, and has also imported these modules."""
    if sys.platform != "linux":
        return PYTHON
    folder = Path(tempfile.mkdtemp(prefix="forked-"))
    atexit.register(shutil.rmtree, folder)
    address, path = str(folder / "socket"), folder / "python"
    client = shlex.join([PYTHON, "-IS", str(HERE / "client.py"), address])
    # torchrun starts its ranks with PYTHON_EXEC.
    path.write_text(f'#!/bin/sh\nexport PYTHON_EXEC="$0"\nexec {client} "$@"\n')
    path.chmod(0o700)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(address)
        listener.listen()
        server = subprocess.Popen(
            [PYTHON, "-u", HERE / "server.py", str(listener.fileno()), *modules],
            env=os.environ | AT_IMPORT, pass_fds=[listener.fileno()], start_new_session=True,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        )  # fmt: skip
    atexit.register(server.communicate)
    assert b"ready\n" in server.stdout, "the server of forks has failed: see its standard error"
    return str(path)


def script(has_trainer: bool = False, ranks: int = 1) -> list[str]:
    """Returns the start of a machine's command."""
    modules = TRAINERS if has_trainer else ()
    return torchrun(ranks, *modules) if ranks > 1 else [python(*modules)]


def torchrun(ranks: int, *modules: str) -> list[str]:
    """Returns the start of a command in which torchrun and its ranks are forked."""
    options = ["--standalone", "--nproc-per-node", str(ranks)]
    return [python(*modules), "-m", "torch.distributed.run", *options]
