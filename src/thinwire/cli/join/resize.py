"""Continues a stopped run with a different number of machines, in the same store.

The model and its rounds are kept. The shapes, speeds and plans that the machines agreed on for the
old size are removed. The machines then agree on them again, as at the start of a new run.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from thinwire.base.store import Store
from thinwire.base.warning import log_warning
from thinwire.cli.join import registry as timing
from thinwire.cli.join.registry import HEARTBEATS, RUN, STATES, TRAINED, OtherSize, Registry

SIZE_DEPENDENT_FOLDERS = ("machines/ranks", "machines/speeds", "machines/probes", "machines/plans")


def settle_size(registry: Registry, decides: bool, is_stopped: bool = False) -> None:
    """Resizes the stored run to the registry's number of machines, or waits for that, if needed.

    On return, the store holds either no run or a run of the expected size.

    Args:
        registry: a registry that has not opened the run yet.
        decides: whether this machine does the resizing. That is the listener, or machine 0 in a run
            without a listener.
        is_stopped: whether no machine can return to the run, even without `thinwire stop`.

    Raises:
        OtherSize: the run has a different size and cannot be resized, for example because it has
            trained and was not stopped.
    """
    try:
        registry.find()
    except OtherSize:
        old = registry.reader_of_any_size()
        changes_kind = (old.numbering, old.data) != (registry.numbering, registry.data)
        if (old.N != registry.N or changes_kind) and _can_resize(old, changes_kind, is_stopped):
            if decides:
                _resize(old, registry)
            else:
                _await_resize(registry)
        registry.find()  # This raises again if the size still differs.


def _can_resize(old: Registry, changes_kind: bool, is_stopped: bool) -> bool:
    """Returns whether the run is unfinished, and no machine runs it or may return to it.

    `changes_kind` means another numbering or other data options, which only an untrained run takes.
    """
    old.call(old.poll)
    has_trained = bool({TRAINED, STATES} & {*old.call(lambda: old.store.names(""))})
    if changes_kind and (has_trained or any(seen.heartbeat.reached for seen in old.seen.values())):
        return False  # The scripts' checkpoints may count steps differently.
    may_return = has_trained and not (old.stop or is_stopped)
    if not old.seen or may_return or old.call(old.finisher) is not None:
        return False
    return not old.alive(old.seen, timing.TAKEOVER_TIMEOUT)


def _resize(old: Registry, new: Registry) -> None:
    """Rewrites the run object, which holds the size and the seed, and keeps the old seed."""
    store = new.store
    new.call(lambda: store.remove([*_size_dependent_objects(store), RUN]))
    new.call(lambda: new.name_run(old.seed))
    # Remove the heartbeats last, since they preserve the seed while the run object is missing.
    # They cannot stay, because their step counts refer to epochs of a different length.
    new.call(lambda: store.remove(f"{HEARTBEATS}/{name}" for name in sorted(old.names)))
    if old.numbering != new.numbering or old.N == new.N:
        return  # The run has not trained, so there is nothing to report.
    log_warning(
        "old-run", "the run in %s had %d machines, and continues with %d",
        store, old.N, new.N, mild=True,
    )  # fmt: skip


def _size_dependent_objects(store: Store) -> Iterator[str]:
    # A command may train several times in a row. Each later training has a folder, training-N.
    trainings = [f"{name}/" for name in store.names("") if name.startswith("training-")]
    for folder in (
        training + subfolder
        for training in ("", *trainings)  # The first training is at the top level.
        for subfolder in SIZE_DEPENDENT_FOLDERS
    ):
        yield from (f"{folder}/{name}" for name in store.names(folder))


def _await_resize(registry: Registry) -> None:
    system = registry.system
    log_warning(
        "waiting",
        "the run in %s has a different number of machines; waiting up to %g s for %s to start "
        "with %d",
        registry.store, timing.CONNECT_TIMEOUT,
        "the listener" if registry.store.restarts else "machine 0", registry.N,
    )  # fmt: skip
    deadline = system.monotonic() + timing.CONNECT_TIMEOUT
    while system.monotonic() < deadline:
        with suppress(OtherSize):
            if registry.find() is not None:
                return
        system.sleep(timing.HEARTBEAT_INTERVAL)
