"""Runs a trial of the user's command: here, and with `--hosts` on other machines, too."""

from __future__ import annotations

import os
import socket
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, NamedTuple

import typer

from thinwire.cli.hosts.group import Hosts
from thinwire.cli.hosts.messages import Start
from thinwire.cli.hosts.remote import RemoteHost
from thinwire.cli.hosts.ssh import HOST_TRIAL
from thinwire.cli.invitation import VARIABLE as INVITATION
from thinwire.coordination.machine.trial import VARIABLE, TrialResult
from thinwire.errors import ConfigError

SHOWN_LINES = 12
"""The number of last lines that are shown of a command that has failed."""
NO_STEPS = (
    "the command has ended before it took five steps with a torch optimizer. If it has resumed "
    "from the checkpoint of a finished training, give it another output folder"
)
STOP_TIMEOUT = 10.0
"""Seconds within which a launcher ends by itself, if Ctrl-C has reached it, too."""
PROBE_SECONDS = 0.3
PROBE_SIZES = [1 << bits for bits in range(16, 27, 2)]
"""A link is timed with these sizes, until one takes `PROBE_SECONDS`."""


class MeasuredHost(NamedTuple):
    """A host's name, its trial, and the bits per second and the round trip of its link."""

    name: str
    result: TrialResult
    bandwidth: float
    round_trip: float


def run_trial(command: Sequence[str]) -> TrialResult:
    """Runs a trial on this machine; raises a ConfigError if the command fails or takes no steps."""
    with tempfile.TemporaryDirectory(prefix="thinwire-", ignore_cleanup_errors=True) as folder:
        result_file = Path(folder, "result")
        log_file = Path(folder, "log")
        # Only a launcher lets a script split its steps. This one is private, and stores nothing.
        place = ["--listen", f"127.0.0.1:{_free_port()}", "--join", str(Path(folder, "run"))]
        words = [sys.executable, "-m", "thinwire.cli", "run", *place, "--", *command]
        environment = {**os.environ, VARIABLE: str(result_file), "WANDB_MODE": "disabled"}
        environment.pop(INVITATION, None)
        with log_file.open("wb") as log:
            code = _wait_for(subprocess.Popen(words, env=environment, stdout=log, stderr=log))
        if code:
            lines = log_file.read_text(errors="replace").splitlines()
            print(*lines[-SHOWN_LINES:], sep="\n", file=sys.stderr)
            raise ConfigError(f"the command has failed with exit code {code}, so there is no plan")
        if not result_file.exists():
            raise ConfigError(NO_STEPS)
        result = TrialResult.read(result_file.read_text())
    if result.failure:
        raise ConfigError(f"{result.failure}. Plan with --params and --step-time instead")
    return result


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def _wait_for(launcher: subprocess.Popen[bytes]) -> int:
    try:
        return launcher.wait()
    finally:
        # After Ctrl-C, the launcher must still remove the files that the script has created.
        with suppress(subprocess.TimeoutExpired):
            launcher.wait(STOP_TIMEOUT)
        launcher.terminate()
        launcher.wait()


def host_trial(command: Annotated[list[str], typer.Argument()]) -> None:
    """Run a trial for `thinwire plan --hosts` on this machine."""
    typer.echo(run_trial(command).text)


def run_trials(command: Sequence[str], hosts: Hosts) -> tuple[TrialResult, list[MeasuredHost]]:
    """Runs trials on this machine and on all hosts at once, after timing each host's link."""
    links = [_measured_link(remote) for remote in hosts.remotes]
    workspace = hosts.workspace
    hosts.start(lambda _: Start([HOST_TRIAL, "--", *workspace.command], workspace.variables))
    local_trial = run_trial(command)
    measured = []
    for remote, code, link in zip(hosts.remotes, hosts.wait(), links, strict=True):
        if code:
            raise ConfigError(f"{remote.name.login}: the command has failed, so there is no plan")
        result = TrialResult.read(remote.log_file.read_text(errors="replace").splitlines()[-1])
        measured.append(MeasuredHost(remote.name.login, result, *link))
    return local_trial, measured


def _measured_link(remote: RemoteHost) -> tuple[float, float]:
    """Returns the bits per second in a link's slower direction, and its round trip's seconds."""
    trip = statistics.median(remote.time_echo(0, 0) for _ in range(7))
    for size in PROBE_SIZES:
        seconds = max(remote.time_echo(size, 0), remote.time_echo(0, size))
        if seconds > PROBE_SECONDS + trip:
            break
    return 8 * size / max(seconds - trip, seconds / 2), trip
