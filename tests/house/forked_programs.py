"""Runs programs in forks of one process, since torch takes longer to import than they take to run.

Each line of standard input is a job, [file, ranks, folder]; the answer is a line of exit codes. A
program runs in folder/work, and prints to folder/out and folder/err.
"""

import functools
import gc
import json
import os
import runpy
import signal
import socket
import sys
import warnings

import torch._dynamo  # Every optimizer imports it.
import torch.multiprocessing

import thinwire.names  # noqa: F401
from thinwire.kernels import cpu


def become(file: str, folder: str, launched: dict[str, str]) -> None:
    os.chdir(f"{folder}/work")
    for number, name in ((1, "out"), (2, "err")):
        os.dup2(os.open(f"{folder}/{name}", os.O_WRONLY | os.O_CREAT | os.O_APPEND), number)
    os.environ |= launched
    if launched:
        warnings.resetwarnings()  # Torch itself warns where a model is sharded.
    signal.alarm(300)
    sys.argv = [file]
    runpy.run_path(file, run_name="__main__")
    sys.exit()


def run(file: str, ranks: int, folder: str) -> list[int]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1])}
    shared |= dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(ranks)) | {"GROUP_RANK": "0"}
    pids = []
    for rank in map(str, range(max(1, ranks))):
        if not (pid := os.fork()):
            become(file, folder, {**shared, "RANK": rank, "LOCAL_RANK": rank} if ranks else {})
        pids.append(pid)
    return [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids]


cpu.warm()
torch.multiprocessing.spawn = functools.partial(
    torch.multiprocessing.start_processes, start_method="fork"
)
gc.freeze()
for line in sys.stdin:
    print(json.dumps(run(*json.loads(line))), flush=True)
