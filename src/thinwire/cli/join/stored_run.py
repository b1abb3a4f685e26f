"""Compares the run in the store with this machine's command, and decides whether to replace it.

The registry `expected` is for the run that the options describe, and `stored` reads the stored run.
On `NewExperiment` or `StartOver`, machine.py moves the stored run aside:
    --fresh                          `NewExperiment`; `ConfigError` if others still train
    another size                     a resize; else `NewExperiment` or `OtherSize`
    a changed command or input       `NewExperiment`, or experiment.py decides at the first step
    synchronous steps, not resumed   `StartOver`, unless others still train
"""

from __future__ import annotations

from functools import partial

from thinwire.base.log import LOG
from thinwire.cli.join.changes import lacks_checkpoint
from thinwire.cli.join.experiment import (
    COMMAND_HAS_CHANGED,
    NewExperiment,
    StartOver,
    remaining_trainers,
)
from thinwire.cli.join.heartbeat import ENDED, Heartbeat
from thinwire.cli.join.host import Host
from thinwire.cli.join.options import JoinOptions
from thinwire.cli.join.registry import OtherSize, Registry
from thinwire.cli.join.resize import settle_size
from thinwire.cli.old_runs import cannot_move
from thinwire.errors import ConfigError

CANNOT_RENAME = "a bucket cannot rename it"


def check_stored_run(options: JoinOptions, expected: Registry, host: Host) -> None:
    """Rejects or replaces a stored run that this command cannot continue from any checkpoint.

    A listener calls this before it opens its port, so that no machine joins such a run.

    Raises:
        NewExperiment: the run must be moved aside.
        ConfigError: the run has a different key or size, or cannot be moved.
    """
    if options.is_fresh and (stored := _stored_run(expected)).seed:
        raise_if_unused(options, stored, "--fresh is given")
        raise ConfigError(
            f"--fresh: other machines still train the run in {stored.store}. End them first, "
            "with `thinwire stop`"
        )
    _check_size(options, expected, host)
    stored = _stored_run(expected)
    _check_changes(options, stored, host)
    if not _unended_machines(options, stored):
        start_over_if_due(options, expected, host)


def start_over_if_due(options: JoinOptions, expected: Registry, host: Host) -> None:
    """Replaces a run with synchronous steps, unless the user or another machine continues it.

    Otherwise the script would pass through its earlier steps with the run's latest weights, and
    all that it remembers of them, such as its best score, would be false. A machine that has
    trained on without the listener shows only through the open port, so a listener calls this
    again once its port is open. It raises `StartOver`, or `NewExperiment` after a change.
    """
    if not options.starts_over:
        return
    stored = _stored_run(expected)
    has_trained = any(seen.heartbeat.command for seen in stored.seen.values())
    if not has_trained or stored.call(stored.always_continues):
        return
    if machines := _unended_machines(options, stored):
        LOG.info("waiting to see whether machines %s still train the earlier run", machines)
        if remaining_trainers(stored):
            return
    last = stored.seen[options.machine].heartbeat if options.machine in stored.seen else Heartbeat()
    if change := describe_change(options, stored, host, options.machine, last):
        raise NewExperiment(stored.seed, change)
    step = None if _has_finished(stored) else stored.call(stored.step_of_state)
    raise StartOver(stored.seed, step)


def _unended_machines(options: JoinOptions, stored: Registry) -> list[int]:
    """Returns the other machines that have not recorded their end. `--hosts` ends them all."""
    running = (m for m, seen in stored.seen.items() if seen.heartbeat.state not in ENDED)
    return [] if options.has_hosts else sorted(set(running) - {options.machine})


def _has_finished(stored: Registry) -> bool:
    return stored.call(stored.finisher) is not None


def _check_size(options: JoinOptions, expected: Registry, host: Host) -> None:
    """Resizes or replaces a stored run of another size; raises `OtherSize` if it can do neither."""
    try:
        decides = options.listen is not None or options.machine == 0
        settle_size(expected, decides, is_stopped=options.has_hosts)
    except OtherSize:
        # A run that cannot be resized is replaced if it is of another kind, or has finished.
        stored = _stored_run(expected)
        is_other_kind = (stored.numbering, stored.data) != (expected.numbering, expected.data)
        if _own_heartbeats(options, stored, host) and (is_other_kind or _has_finished(stored)):
            raise_if_unused(options, stored)
        raise


def _check_changes(options: JoinOptions, stored: Registry, host: Host) -> None:
    """Replaces the stored run for the changes that cannot wait for the script's first step."""
    has_finished = bool(stored.seed) and _has_finished(stored)
    for machine, last in _own_heartbeats(options, stored, host).items():
        # A sidecar (the launcher of `thinwire.connect`) cannot restart its command later, and a
        # rerun notebook cell should retrain.
        is_due = options.is_sidecar or (has_finished and last.state == "finished")
        if options.has_hosts and not is_due:  # This saves all hosts a second start.
            is_due = lacks_checkpoint(stored.call(partial(stored.stored_inputs, machine)))
        if is_due and (change := describe_change(options, stored, host, machine, last)):
            raise_if_unused(options, stored, change)
    if options.is_sidecar and has_finished:
        raise_if_unused(options, stored)


def _stored_run(expected: Registry) -> Registry:
    """Returns a polled registry of the stored run, of any size; its seed is 0 without a run."""
    stored = expected.reader_of_any_size()
    stored.call(stored.poll)
    return stored


def _own_heartbeats(options: JoinOptions, stored: Registry, host: Host) -> dict[int, Heartbeat]:
    """Returns this machine's last heartbeats in `stored`; none if it may not replace that run."""
    if stored.numbering == "user" or not options.may_replace_run:
        return {}
    machines = [options.machine]
    if options.listen is None:
        machines = [claim.machine for claim in host.claims(stored.seed)]
    return {m: stored.seen[m].heartbeat for m in machines if m in stored.seen}


def describe_change(
    options: JoinOptions, stored: Registry, host: Host, machine: int, last: Heartbeat
) -> str:
    """Describes what has changed since a machine sent its `last` heartbeat; "" if nothing."""
    if not last.command:  # This machine has never trained in the run.
        return ""
    if last.command not in (host.command_checksum(stored.seed), host.earlier_checksum(stored.seed)):
        return COMMAND_HAS_CHANGED
    if options.is_client:
        return ""
    record = stored.call(partial(stored.stored_inputs, machine))
    if last.state != "finished":
        return host.changed_input(record, "unfinished")
    return host.changed_input(record, "finished job" if options.restarts else "finished")


def raise_if_unused(
    options: JoinOptions, stored: Registry, reason: str = COMMAND_HAS_CHANGED
) -> None:
    """Raises `NewExperiment`, unless other machines are still training in `stored`."""
    if remaining_trainers(stored):
        return
    if options.is_bucket:
        raise cannot_move(str(stored.store), CANNOT_RENAME)
    raise NewExperiment(stored.seed, reason)
