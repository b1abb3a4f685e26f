"""DDP mode: the command already spans the machines, and replaces this process."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import NoReturn

from thinwire.base.encryption import read_key_file
from thinwire.base.platforms import native, signals_named
from thinwire.cli.environment import variables_for
from thinwire.cli.join.child import cannot_run
from thinwire.cli.modes.checks import check_before_start
from thinwire.cli.modes.request import RunRequest
from thinwire.errors import ConfigError


def run_in_ddp_mode(request: RunRequest) -> NoReturn:
    """Replaces this process with the command; raises a ConfigError if it cannot run."""
    program = Path(request.command[0]).name
    has_late_hosts = any(word.partition("=")[0] == "--hosts" for word in request.command)
    # A launcher such as mpirun has that option itself. A rank's script may have it, too.
    if has_late_hosts and program.startswith("python") and "RANK" not in os.environ:
        raise ConfigError(
            "--hosts comes after the command, so it would go to your script. Put it first, as in "
            "thinwire run --hosts pc2 python train.py"
        )
    if request.sync is not None or request.min_bits is not None:
        option = "--sync" if request.sync else "--min-bits"
        raise ConfigError(
            f"{option} is for join mode, with --listen or --join. In a "
            "script for DDP, thinwire.gradient_hook compresses the gradients of every step"
        )
    native.require_posix("DDP mode", "use join mode, with --listen PORT or an invitation")
    if request.script.key:
        read_key_file(request.script.key)
    check_before_start(request)
    _replace_process(request.command, variables_for(request.script.to_dict()))


def _replace_process(command: list[str], variables: dict[str, str]) -> NoReturn:
    # Python ignores these signals, and the command would inherit that.
    for number in signals_named("SIGPIPE", "SIGXFSZ"):
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvpe(command[0], command, {**os.environ, **variables})
    except OSError as error:
        raise cannot_run(command, error.strerror) from None
