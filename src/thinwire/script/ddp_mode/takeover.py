"""Warns if `thinwire run` finds no DDP wrapper to replace, in one script or a whole command."""

from __future__ import annotations

import atexit
import os
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from thinwire.base.command import job_of_hosts, key_of_run
from thinwire.base.ending import has_failed
from thinwire.base.log import show_log
from thinwire.base.warning import log_warning

PASSES_BEFORE_WARNING = 3
"""The number of backward passes without a DDP wrapper after which a process warns."""
NO_PROCESS_GROUP_WARNING = (
    "this process trains without a process group, so `thinwire run` changes nothing. To join "
    "another machine, put its invitation into THINWIRE_JOIN, which is not set. On the first "
    "machine, pass --hosts or --listen. If this is meant to be a DDP job, start it as usual. "
    "Without GPUs, Hugging Face's trainers also need use_cpu=True, and Accelerate cpu=True"
)
NO_DDP_WARNING = (
    "`thinwire run` has found nothing to take over: the script trains without "
    "DistributedDataParallel, so its traffic is not reduced. If it shards the model over all "
    "ranks (FSDP, DeepSpeed), give each machine the command that works on it alone, after "
    "`thinwire run --join FOLDER_OR_URL --machine I/N` or `--listen`. If it averages gradients "
    "itself, or its optimizer does, remove that and wrap the model in DistributedDataParallel"
)
NEEDS_DDP = (
    "this method needs a DDP script. Add `torch.distributed.init_process_group()` and `model = "
    "DistributedDataParallel(model)`, and give each rank its own batches with a DistributedSampler"
)
NO_RANK_WARNING = (
    "%s has ended, and none of its processes on this machine has trained with thinwire. Ranks that "
    "were started elsewhere, as on a Ray cluster, have run plain DDP unless they got the variable "
    "THINWIRE_RUN. There, use `from thinwire import DistributedDataParallel`"
)
MARKER_FILE_VARIABLE = "THINWIRE_WAITING"
"""The environment variable that names an empty file, which the first rank that trains removes."""

_WATCH = SimpleNamespace(passes=None)
"""Counts the backward passes so far. The count is None while this process is not watching."""


def watch() -> None:
    """Starts to watch for training without DDP, and for a launcher whose ranks never train."""
    _WATCH.passes = 0
    if MARKER_FILE_VARIABLE not in os.environ:
        # `thinwire run` has replaced itself with the command, so the first process that imports
        # torch checks at its exit whether any rank has trained.
        with suppress(OSError):  # A system without a temporary folder must still train.
            descriptor, marker = tempfile.mkstemp(prefix="thinwire-waiting-")
            os.environ[MARKER_FILE_VARIABLE] = marker
            os.close(descriptor)
            atexit.register(_warn_if_no_rank_trained, marker, os.getpid())


def backward_begins(dist: Any) -> None:
    """Warns after a few backward passes without a wrapper; `dist` is `torch.distributed`."""
    if _WATCH.passes is not None:
        _WATCH.passes += 1
        if _WATCH.passes == PASSES_BEFORE_WARNING:
            cancel_warnings()
            _warn_no_ddp(dist)


def cancel_warnings() -> None:
    """Cancels the warnings, in this process and in the launcher."""
    if _WATCH.passes is not None:
        _WATCH.passes = None
        _remove(os.environ.get(MARKER_FILE_VARIABLE, ""))


def _remove(file: str) -> bool:
    """Removes a file, and returns whether that succeeded."""
    try:
        os.unlink(file)
    except OSError:
        return False
    return True


def _warn_if_no_rank_trained(file: str, pid: int) -> None:
    if pid == os.getpid() and _remove(file) and not has_failed():
        show_log()
        program = "python" if sys.argv[0] in ("", "-c") else Path(sys.argv[0]).name
        log_warning("plain-ddp", NO_RANK_WARNING, program)


def _warn_no_ddp(dist: Any) -> None:
    show_log()
    if job_of_hosts():  # Each machine would train a model of its own.
        sys.exit(f"thinwire: {NEEDS_DDP}")
    if not dist.is_initialized() or dist.get_world_size() == 1:
        log_warning("plain-ddp", NO_PROCESS_GROUP_WARNING)
    elif dist.get_rank() == 0:
        text = NO_DDP_WARNING
        if key_of_run():
            text += ". --key encrypts none of this"
        log_warning("plain-ddp", text)
