"""Says so if `thinwire run` finds nothing to take over: in a script, or in a whole command."""

from __future__ import annotations

import atexit
import os
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from thinwire.base.command import key_of_run
from thinwire.base.ending import has_failed
from thinwire.base.log import show_log
from thinwire.base.warning import log_warning

PATIENCE = 3
"""Backward passes after which a process says that it has found nothing to take over."""
ALONE = (
    "this process trains without a process group, so `thinwire run` changes nothing. Start the "
    "script as you would for DDP, such as `thinwire run torchrun --nproc-per-node 2 train.py`. "
    "Without GPUs, Hugging Face's trainers also need use_cpu=True, and Accelerate cpu=True"
)
NOTHING = (
    "`thinwire run` has found nothing to take over: the script trains without "
    "DistributedDataParallel, and sends as much as ever. If it shards the model over all ranks "
    "(FSDP, DeepSpeed), give each machine the command that works on it alone, after `thinwire run "
    "--join FOLDER_OR_URL --machine I/N` or `--listen`. If it averages gradients itself, or its "
    "optimizer does, remove that and wrap the model in DistributedDataParallel"
)
NO_RANK = (
    "%s has ended, and none of its processes on this machine has trained with thinwire. Ranks that "
    "were started elsewhere, as on a Ray cluster, have run plain DDP unless they got the variable "
    "THINWIRE_RUN. There, use `from thinwire import DistributedDataParallel`"
)
WAITING = "THINWIRE_WAITING"
"""The environment variable that names an empty file, which the first rank that trains removes."""

_WATCH = SimpleNamespace(passes=None)
"""The backward passes so far; None while this process does not look."""


def watch() -> None:
    """Looks for a script that trains without DDP, and for a launcher whose ranks never train."""
    _WATCH.passes = 0
    if WAITING not in os.environ:
        # `thinwire run` has become its command, so the first process with torch looks back for it.
        with suppress(OSError):  # A system without a temporary folder must still train.
            file, os.environ[WAITING] = tempfile.mkstemp(prefix="thinwire-waiting-")
            os.close(file)
            atexit.register(_say_if_no_rank, os.environ[WAITING], os.getpid())


def backward_begins(dist: Any) -> None:
    """Warns after a few backward passes without a wrapper; `dist` is `torch.distributed`."""
    if _WATCH.passes is not None:
        _WATCH.passes += 1
        if _WATCH.passes == PATIENCE:
            found_something()
            _say_nothing_found(dist)


def found_something() -> None:
    """Stops looking, here and in the launcher."""
    if _WATCH.passes is not None:
        _WATCH.passes = None
        _remove(os.environ.get(WAITING, ""))


def _remove(file: str) -> bool:
    try:
        os.unlink(file)
    except OSError:
        return False
    return True


def _say_if_no_rank(file: str, process: int) -> None:
    if process == os.getpid() and _remove(file) and not has_failed():
        show_log()
        log_warning(
            "plain-ddp", NO_RANK, "python" if sys.argv[0] in ("", "-c") else Path(sys.argv[0]).name
        )


def _say_nothing_found(dist: Any) -> None:
    show_log()
    if not dist.is_initialized() or dist.get_world_size() == 1:
        log_warning("plain-ddp", ALONE)
    elif dist.get_rank() == 0:
        log_warning("plain-ddp", NOTHING + ". --key encrypts none of this" * bool(key_of_run()))
