"""Finds the frozen tensors in which a machine differs from its run; refuses the unsafe cases."""

from __future__ import annotations

import json
from hashlib import sha256

from torch import nn

from thinwire.base.warning import log_warning
from thinwire.coordination.store.calls import Create, Names, StoreCoroutine
from thinwire.errors import ConfigError
from thinwire.local_steps.store_rounds.checkpoints import trains_a_mirror
from thinwire.local_steps.store_rounds.manifests import WorkerConfig
from thinwire.local_steps.store_rounds.opening import Run, frozen_in
from thinwire.local_steps.worker.fingerprints import (
    Fingerprints,
    fingerprints_of,
    may_be_same,
    shape_in,
)
from thinwire.local_steps.worker.site import local
from thinwire.local_steps.worker.worker import Worker
from thinwire.local_steps.worker.writes import is_quantized

REPLACED = "replaced"
FINGERPRINTS = "fingerprints"
"""The key of a run's settings that has those of its frozen parameters."""


def frozen_fingerprints(worker: Worker) -> Fingerprints:
    """Returns the fingerprints of a machine's frozen parameters, also of offloaded ones."""
    if not isinstance(worker.given, nn.Module):
        return {}
    found = fingerprints_of(worker.given, {id(p) for _, p in worker.named})
    # The handshake compares quantized weights.
    return {name: each for name, each in found.items() if name not in worker.quantized}


def _check_irreplaceable(own: Run, run: Run, place: str) -> None:
    """Raises a ConfigError if a frozen tensor differs that has no checksum of the run's kind."""
    own_exact = frozen_in(own)
    run_exact = frozen_in(run)
    ours = own[FINGERPRINTS]
    theirs = run.get(FINGERPRINTS)
    names = [*own_exact, *run_exact] if theirs is None else [*ours, *theirs]
    for name in names:
        if name in own_exact and name in run_exact and own_exact[name][:2] == run_exact[name][:2]:
            continue
        if theirs is None:  # An earlier release has created the run.
            why = "is missing or offloaded, or has another shape or dtype"
        elif name not in ours or name not in theirs:
            why = f"is only in {'this machine' if name in ours else 'the run'}'s model"
        elif shape_in(ours[name]) != shape_in(theirs[name]):
            why = f"has the shape {shape_in(ours[name])} here, and {shape_in(theirs[name])} there"
        elif not may_be_same(ours[name], theirs[name]):
            why = "has other values, and cannot be replaced in another dtype or while offloaded"
        else:
            continue
        raise ConfigError(
            f"this machine's base differs from that of the run in {place}: the frozen tensor "
            f"{name!r} {why}. Load the same weights on all machines; for another base, start a "
            "new run in another folder"
        )


def frozen_to_replace(
    worker: Worker, config: WorkerConfig, own: Run, run: Run, resumes: bool
) -> StoreCoroutine[dict[int, int]]:
    """Returns the run's checksum of each frozen tensor that differs here, by the tensor's number.

    Args:
        worker: the machine's.
        config: the machine's.
        own: the run that it would create.
        run: the one that it has found.
        resumes: whether its script has loaded a checkpoint.

    Raises:
        ConfigError: they cannot be replaced, or that would undo what the script has written.
    """
    _check_irreplaceable(own, run, config.place)
    of_run = frozen_in(run)
    differing = {
        number: of_run[name].checksum
        for number, (name, ours) in enumerate(frozen_in(own).items())
        if name in of_run and ours.dtype == of_run[name].dtype and ours != of_run[name]
    }
    if not differing:
        return {}
    first = worker.frozen[min(differing)][0]
    what = f"this machine's frozen tensor {first!r} differs from that of the run in {config.place}"
    tensors = (worker.frozen[number][1] for number in differing)
    if trains_a_mirror(worker) or any(is_quantized(local(tensor)) for tensor in tensors):
        raise ConfigError(
            f"{what}, and cannot be replaced if it is quantized or under ZeRO-3. Load the same "
            "weights on all machines"
        )
    # A script that loads another base at every start has done so before any step, too.
    checksums = [each.checksum for each in frozen_in(own).values()]
    mark = sha256(json.dumps(checksums).encode()).hexdigest()[:16]
    if resumes and (yield Names("lists")) and mark not in (yield Names(REPLACED)):
        raise ConfigError(
            f"{what}: it has changed since the run began, as by a merge, or comes from another "
            "file. To continue from this checkpoint, copy it to all machines, and give a new folder"
        )
    yield Create(f"{REPLACED}/{mark}", b"")
    log_warning(
        "different-weights",
        "machine %d: %d frozen tensors differ from the run's, first %r, and are replaced by them",
        config.rank, len(differing), first,
    )  # fmt: skip
    return differing
