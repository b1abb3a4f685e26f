"""Join mode: this machine runs its own command under a launcher, and meets the others in a run."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

from thinwire.base.platforms import native
from thinwire.cli.invitation import Invitation
from thinwire.cli.invite import key_of_listener
from thinwire.cli.join.host import OtherMachines
from thinwire.cli.join.options import JoinOptions, check, parse_join_options, parse_peer_port
from thinwire.cli.modes.checks import check_before_start
from thinwire.cli.modes.request import RunRequest
from thinwire.errors import ConfigError
from thinwire.transport.listener.address import Address

USUAL_PORT = "7077"
"""The listener's port with `--hosts`, unless `--listen` names another."""


def run_in_join_mode(request: RunRequest, invitation: Invitation | None) -> NoReturn:
    """Runs the command as one machine of a run, and exits with the launcher's code."""
    alternatives: Sequence[Address] = ()
    if request.hosts.names:
        machines = 1 + len(request.hosts.names)
        request = replace(request, listen=request.listen or USUAL_PORT, machines=machines)
    elif invitation is not None and request.join is None and request.listen is None:
        request = replace(request, join=invitation.address.target)
        alternatives = invitation.alternatives
    options = _join_options(request, has_invitation=invitation is not None)
    check(options, request.command, request.script, has_invitation=invitation is not None)
    check_before_start(request)

    # Not at the top, so that a wrong option is reported without the wait for the launcher's code.
    from thinwire.cli.job.record import forget_ended_job
    from thinwire.cli.join.machine import RealHost, open_run, run_machine

    forget_ended_job()
    shared = _shared_options(request)
    with (
        _other_machines(request, options, shared) as others,
        _key_file(request, options, invitation) as key,
    ):
        script = replace(request.script, key=None if key is None else str(key.resolve()))
        access = open_run(options, key, alternatives, script.max_bandwidth)
        code = run_machine(access, RealHost(access, request.command, script, shared, others))
    native.exit_like(code)


def _join_options(request: RunRequest, has_invitation: bool) -> JoinOptions:
    options = parse_join_options(
        request.join,
        request.listen,
        request.machine,
        request.own_data,
        request.command,
        has_key=request.key is not None,
        has_invitation=has_invitation,
        machines=request.machines,
    )
    needs_split = request.sync == "gradients" and not request.own_data
    default_batch = "split" if needs_split else options.batch
    return replace(
        options,
        speed=request.speed,
        restarts=request.restart,
        is_fresh=request.fresh,
        continues=request.continues,
        has_hosts=bool(request.hosts.names),
        batch=default_batch if request.batch is None else request.batch,
        accepts_parts=request.batch == "split",
        sync=request.sync,
        min_bits=request.min_bits,
        peer_port=parse_peer_port(_peer_port(request), "--peer-port", options),
    )


def _peer_port(request: RunRequest) -> bool | str:
    """Combines `--peer-port` and `--no-peer-port` into one value."""
    if request.peer_port is None:
        return not request.no_peer_port
    if request.no_peer_port:
        raise ConfigError(
            f"--peer-port {request.peer_port} contradicts --no-peer-port; give only one of them"
        )
    return request.peer_port


def _shared_options(request: RunRequest) -> list[str]:
    """Returns the user's options that the other machines need, too, each followed by its value."""
    options: list[tuple[str, object]] = [
        ("--key", request.key),
        ("--batch", "split" if request.batch == "split" else None),  # The run stores `keep`.
        ("--sync", request.sync),
        ("--min-bits", None if request.min_bits is None else f"{request.min_bits:g}"),
        ("--preset", request.script.preset),
        ("--H", request.H),
        *(("--set", value) for value in request.values),
    ]
    return [word for name, value in options if value is not None for word in (name, str(value))]


@contextmanager
def _other_machines(
    request: RunRequest, options: JoinOptions, shared: list[str]
) -> Iterator[OtherMachines | None]:
    """Yields the machines of `--hosts`, ready to start; None without that option."""
    if not request.hosts.names:
        yield None
        return
    from thinwire.cli.hosts.members import prepared_hosts

    with prepared_hosts(request.hosts, request.command, options, shared) as hosts:
        yield hosts


@contextmanager
def _key_file(
    request: RunRequest, options: JoinOptions, invitation: Invitation | None
) -> Iterator[Path | None]:
    """Yields the run's key file; None if the run is not encrypted."""
    if request.script.key:
        yield Path(request.script.key)
    elif options.listen is not None:
        yield key_of_listener(Path(options.where), options.listen, invitation)
    elif invitation is not None and options.is_client:
        with invitation.key_file() as file:
            yield file
    else:
        yield None
