"""DDP mode with `--hosts`: the command runs as one torch.distributed *job* on all machines."""

from __future__ import annotations

from typing import NoReturn

from thinwire.base.command import JobKind
from thinwire.base.platforms import native
from thinwire.cli.addresses import parse_port
from thinwire.cli.job.script import job_kind
from thinwire.cli.modes.checks import check_settings
from thinwire.cli.modes.request import RunRequest
from thinwire.errors import ConfigError
from thinwire.transport.listener.address import Address


def requested_job(request: RunRequest) -> JobKind | None:
    """Returns the kind of job that a command with `--hosts` needs; None if it runs in join mode."""
    wants_join_mode = bool(_options_of_join_mode(request))
    return job_kind(request.command, request.script.preset, wants_join_mode)


def run_as_job(request: RunRequest, kind: JobKind) -> NoReturn:
    """Runs the job on this machine and on its hosts, and exits as the command did."""
    # Not at the top: join mode with `--hosts` imports this module, too.
    from thinwire.cli.job.launcher import Job, run_job

    script = request.script
    if script.preset or script.arguments or script.settings:
        check_settings(script)
    if given := _options_of_join_mode(request):
        raise ConfigError(
            f"--preset {script.preset} runs as one DDP job, which has no {given[0]}; leave it out"
        )
    native.require_posix("DDP mode", "leave out --preset")
    address = Address("0.0.0.0", 0) if request.listen is None else parse_port(request.listen)
    job = Job(kind, request.command, request.hosts, address, script.to_dict(), request.restart)
    native.exit_like(run_job(job))


def _options_of_join_mode(request: RunRequest) -> list[str]:
    """Returns the names of the given options that only join mode has."""
    options = {
        "--join": request.join,
        "--fresh": request.fresh,
        "--continue": request.continues,
        "--sync": request.sync,
        "--batch": request.batch,
        "--own-data": request.own_data,
        "--speed": request.speed,
        "--min-bits": request.min_bits,
        "--peer-port": request.peer_port,
        "--no-peer-port": request.no_peer_port,
    }
    return [name for name, value in options.items() if value]
