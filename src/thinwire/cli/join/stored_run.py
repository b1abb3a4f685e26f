"""Compares the run in the store with this machine's command, and decides whether to replace it.

A run that must be replaced raises `NewExperiment`, on which machine.py moves it aside.
Most changes are judged only at the script's first step; see experiment.py.
Here `registry` expects the run that the options describe, and `run` reads the one that is stored.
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


def check_stored_run(options: JoinOptions, registry: Registry, host: Host) -> None:
    """Rejects or replaces a stored run that this command cannot continue from any checkpoint.

    A listener calls this before it opens its port, so that no machine joins such a run.

    Raises:
        NewExperiment: the run must be moved aside.
        ConfigError: the run has a different key or size, or cannot be moved.
    """
    if options.is_fresh and (run := _stored_run(registry)).seed:
        replace_if_unused(options, run, "--fresh is given")
        raise ConfigError(
            f"--fresh: other machines still train the run in {run.store}. End them first, "
            "with `thinwire stop`"
        )
    _check_size(options, registry, host)
    run = _stored_run(registry)
    _check_changes(options, run, host)
    if not _unended_machines(options, run):
        start_over_if_due(options, registry, host)


def start_over_if_due(options: JoinOptions, registry: Registry, host: Host) -> None:
    """Replaces a run with synchronous steps, unless the user or another machine continues it.

    Otherwise the script would pass through its earlier steps with the run's latest weights, and
    all that it remembers of them, such as its best score, would be false. A machine that has
    trained on without the listener shows only through the open port, so a listener calls this
    again once its port is open.

    Raises:
        NewExperiment: the run must be moved aside.
    """
    if not options.starts_over:
        return
    run = _stored_run(registry)
    has_trained = any(seen.heartbeat.command for seen in run.seen.values())
    if not has_trained or run.call(run.always_continues):
        return
    if machines := _unended_machines(options, run):
        LOG.info("waiting to see whether machines %s still train the earlier run", machines)
        if remaining_trainers(run):
            return
    last = run.seen[options.machine].heartbeat if options.machine in run.seen else Heartbeat()
    if change := describe_change(options, run, host, options.machine, last):
        raise NewExperiment(run.seed, change)
    raise StartOver(run.seed, None if _has_finished(run) else run.call(run.step_of_state))


def _unended_machines(options: JoinOptions, run: Registry) -> list[int]:
    """Returns the other machines that have not recorded their end. `--hosts` ends them all."""
    running = (machine for machine, seen in run.seen.items() if seen.heartbeat.state not in ENDED)
    return [] if options.has_hosts else sorted(set(running) - {options.machine})


def _has_finished(run: Registry) -> bool:
    return run.call(run.finisher) is not None


def _check_size(options: JoinOptions, registry: Registry, host: Host) -> None:
    """Resizes or replaces a stored run of another size; raises `OtherSize` if it can do neither."""
    try:
        decides = options.listen is not None or options.machine == 0
        settle_size(registry, decides, is_stopped=options.has_hosts)
    except OtherSize:
        # A run that cannot be resized is replaced if it is of another kind, or has finished.
        run = _stored_run(registry)
        is_other_kind = (run.numbering, run.data) != (registry.numbering, registry.data)
        if _last_own_heartbeats(options, run, host) and (is_other_kind or _has_finished(run)):
            replace_if_unused(options, run)
        raise


def _check_changes(options: JoinOptions, run: Registry, host: Host) -> None:
    """Replaces the stored run for the changes that cannot wait for the script's first step."""
    has_finished = bool(run.seed) and _has_finished(run)
    for machine, last in _last_own_heartbeats(options, run, host).items():
        # A sidecar (the launcher of `thinwire.connect`) cannot restart its command later, and a
        # rerun notebook cell should retrain.
        is_due = options.is_sidecar or (has_finished and last.state == "finished")
        if options.has_hosts and not is_due:  # This saves all hosts a second start.
            is_due = lacks_checkpoint(run.call(partial(run.stored_inputs, machine)))
        if is_due and (change := describe_change(options, run, host, machine, last)):
            replace_if_unused(options, run, change)
    if options.is_sidecar and has_finished:
        replace_if_unused(options, run)


def _stored_run(registry: Registry) -> Registry:
    """Returns a polled registry of the stored run, of any size; its seed is 0 without a run."""
    run = registry.reader_of_any_size()
    run.call(run.poll)
    return run


def _last_own_heartbeats(options: JoinOptions, run: Registry, host: Host) -> dict[int, Heartbeat]:
    """Returns this machine's last heartbeats in `run`; none if it may not replace that run."""
    if run.numbering == "user" or not options.may_replace_run:
        return {}
    machines = [options.machine]
    if options.listen is None:
        machines = [claim.machine for claim in host.claims(run.seed)]
    return {machine: run.seen[machine].heartbeat for machine in machines if machine in run.seen}


def describe_change(
    options: JoinOptions, run: Registry, host: Host, machine: int, last: Heartbeat
) -> str:
    """Describes what has changed since a machine sent its `last` heartbeat; "" if nothing."""
    if not last.command:  # This machine has never trained in the run.
        return ""
    if last.command not in (host.command_checksum(run.seed), host.earlier_checksum(run.seed)):
        return COMMAND_HAS_CHANGED
    if options.is_client:
        return ""
    record = run.call(partial(run.stored_inputs, machine))
    if last.state != "finished":
        return host.changed_input(record, "unfinished")
    return host.changed_input(record, "finished job" if options.restarts else "finished")


def replace_if_unused(
    options: JoinOptions, run: Registry, reason: str = COMMAND_HAS_CHANGED
) -> None:
    """Raises `NewExperiment`, unless other machines are still training in `run`."""
    if remaining_trainers(run):
        return
    if options.is_bucket:
        raise cannot_move(str(run.store), CANNOT_RENAME)
    raise NewExperiment(run.seed, reason)
