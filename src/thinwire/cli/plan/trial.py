"""Runs a trial of the user's command: here, and with `--hosts` on other machines, too."""

from __future__ import annotations

import os
import socket
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Annotated, NamedTuple

import typer

from thinwire.base.platforms.landlock import can_confine
from thinwire.base.text import one_line
from thinwire.cli.hosts.group import Hosts
from thinwire.cli.hosts.messages import Start
from thinwire.cli.hosts.remote import RemoteHost
from thinwire.cli.hosts.ssh import HOST_TRIAL, HostOptions
from thinwire.cli.hosts.variables import without_trackers
from thinwire.cli.hosts.workspace import Workspace
from thinwire.cli.invitation import VARIABLE as INVITATION
from thinwire.cli.output import bars
from thinwire.cli.plan.private_copy import PrivateCopy
from thinwire.cli.plan.writable import refused_path
from thinwire.coordination.machine.trial import VARIABLE, TrialResult
from thinwire.errors import ConfigError

TASK = "timing the command"
UNCONFINED = (
    "the command runs in a copy of the working folder, but this system cannot keep it from "
    "changing large files, or files outside that folder"
)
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


class Trials(NamedTuple):
    """All trials of a command.

    Args:
        local: that on this machine.
        hosts: those on the hosts.
        in_loader: a second one here, with `--batch split`; None if that cannot be faster.
    """

    local: TrialResult
    hosts: list[MeasuredHost]
    in_loader: TrialResult | None


def measure_command(command: Sequence[str], options: HostOptions, allows_writes: bool) -> Trials:
    """Runs trials on this machine and on all hosts at once, after timing each host's link.

    Raises:
        ConfigError: the command fails, takes no steps, or could change the user's files.
    """
    with ExitStack() as stack:
        scratch = stack.enter_context(_scratch_folder())
        copy = _private_copy(command, scratch, allows_writes)
        hosts = None
        if options.names:
            workspace = Workspace(command, options.included, options.variables)
            hosts = stack.enter_context(Hosts(options.names, workspace))
            hosts.prepare()
        progress = stack.enter_context(bars())
        progress.add(TASK, 0)
        links = [] if hosts is None else _start_trials(hosts, allows_writes)
        local_trial = _run_trial(copy, scratch)
        host_trials = [] if hosts is None else _await_trials(hosts, links)
        in_loader = None
        if local_trial.may_gain_in_loader:
            scratch = stack.enter_context(_scratch_folder())
            copy = PrivateCopy(command, scratch, copy.is_confined)
            with suppress(ConfigError):  # A script may fail on a part of its batch.
                in_loader = _run_trial(copy, scratch, "--batch", "split")
        progress.finish(TASK, f"stopped after {local_trial.steps:,} steps")
    return Trials(local_trial, host_trials, in_loader)


@contextmanager
def _scratch_folder() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="thinwire-", ignore_cleanup_errors=True) as folder:
        yield Path(folder).resolve()


def _private_copy(command: Sequence[str], scratch: Path, allows_writes: bool) -> PrivateCopy:
    """Returns a confined copy, unless the user agrees that the command may write elsewhere."""
    is_confined = not allows_writes and can_confine()
    if not (is_confined or allows_writes or _is_agreed()):
        raise ConfigError(f"{UNCONFINED}. If it changes nothing else, add --allow-writes")
    return PrivateCopy(command, scratch, is_confined)


def _is_agreed() -> bool:
    if not sys.stdin.isatty():
        return False
    print(f"thinwire: {UNCONFINED}. Run it anyway? [y/N] ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")


def _run_trial(copy: PrivateCopy, scratch: Path, *options: str) -> TrialResult:
    result_file = scratch / "result"
    log_file = scratch / "log"
    # Only a launcher lets a script split its steps. This one is private, and stores nothing.
    place = ["--listen", f"127.0.0.1:{_free_port()}", "--join", str(scratch / "run")]
    words = copy.wrapping(
        [sys.executable, "-m", "thinwire.cli", "run", *place, *options, "--", *copy.command]
    )
    variables = without_trackers({**os.environ, **copy.variables}, scratch)
    variables[VARIABLE] = str(result_file)
    variables.pop(INVITATION, None)
    with log_file.open("wb") as log:
        launcher = subprocess.Popen(words, cwd=copy.folder, env=variables, stdout=log, stderr=log)
        code = _wait_for(launcher)
    if code:
        ending = "\n".join(log_file.read_text(errors="replace").splitlines()[-SHOWN_LINES:])
        print(ending, file=sys.stderr)
        if copy.is_confined and (path := refused_path(ending)):
            raise ConfigError(
                f"the command has tried to change {one_line(path)}, but a plan may write only to "
                "its private copy. Give the command an output folder inside the working folder, "
                "or let it change that path with --allow-writes"
            )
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
        # After Ctrl-C, the launcher must still end the script.
        with suppress(subprocess.TimeoutExpired):
            launcher.wait(STOP_TIMEOUT)
        launcher.terminate()
        launcher.wait()


def host_trial(
    command: Annotated[list[str], typer.Argument()],
    allow_writes: Annotated[bool, typer.Option("--allow-writes")] = False,
) -> None:
    """Run a trial for `thinwire plan --hosts` on this machine."""
    with _scratch_folder() as scratch:
        typer.echo(_run_trial(_private_copy(command, scratch, allow_writes), scratch).text)


def _start_trials(hosts: Hosts, allows_writes: bool) -> list[tuple[float, float]]:
    """Starts a trial on each host, after timing its link. Returns those measurements."""
    links = [_measured_link(remote) for remote in hosts.remotes]
    flags = ["--allow-writes"] if allows_writes else []
    workspace = hosts.workspace
    start = Start([HOST_TRIAL, *flags, "--", *workspace.command], workspace.environment)
    hosts.start(lambda _: start)
    return links


def _await_trials(hosts: Hosts, links: Sequence[tuple[float, float]]) -> list[MeasuredHost]:
    measured = []
    for remote, code, link in zip(hosts.remotes, hosts.wait(), links, strict=True):
        if code:
            text = f"{remote.name.login}: the command has failed, so there is no plan"
            raise ConfigError(hosts.workspace.with_advice(text))
        result = TrialResult.read(remote.log_file.read_text(errors="replace").splitlines()[-1])
        measured.append(MeasuredHost(remote.name.login, result, *link))
    return measured


def _measured_link(remote: RemoteHost) -> tuple[float, float]:
    """Returns the bits per second in a link's slower direction, and its round trip's seconds."""
    trip = statistics.median(remote.time_echo(0, 0) for _ in range(7))
    for size in PROBE_SIZES:
        seconds = max(remote.time_echo(size, 0), remote.time_echo(0, size))
        if seconds > PROBE_SECONDS + trip:
            break
    return 8 * size / max(seconds - trip, seconds / 2), trip
