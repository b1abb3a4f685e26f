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
    is_absent,
    may_be_same,
    shape_in,
)
from thinwire.local_steps.worker.site import local
from thinwire.local_steps.worker.worker import Worker
from thinwire.local_steps.worker.writes import is_quantized

REPLACED = "replaced"
FINGERPRINTS = "fingerprints"
"""The key of a run's settings that holds the fingerprints of its frozen parameters."""


def frozen_fingerprints(worker: Worker) -> Fingerprints:
    """Returns the fingerprints of a machine's frozen parameters, including offloaded ones."""
    if not isinstance(worker.given, nn.Module):
        return {}
    found = fingerprints_of(worker.given, {id(p) for _, p in worker.named})
    # The handshake compares quantized weights.
    return {
        name: fingerprint for name, fingerprint in found.items() if name not in worker.quantized
    }


def _check_irreplaceable(proposal: Run, run: Run, place: str) -> None:
    """Raises a ConfigError if a frozen tensor differs, and its checksums are not comparable."""
    local_checksums = frozen_in(proposal)
    run_checksums = frozen_in(run)
    local_prints = proposal[FINGERPRINTS]
    run_prints = run.get(FINGERPRINTS)
    names = (
        [*local_checksums, *run_checksums] if run_prints is None else [*local_prints, *run_prints]
    )
    for name in names:
        if (
            name in local_checksums
            and name in run_checksums
            and local_checksums[name][:2] == run_checksums[name][:2]
        ):
            continue
        if run_prints is None:  # An earlier release has created the run.
            reason = "is missing or offloaded, or has another shape or dtype"
        elif name not in local_prints or name not in run_prints:
            reason = f"is only in {'this machine' if name in local_prints else 'the run'}'s model"
        elif is_absent(local_prints[name]) or is_absent(run_prints[name]):
            continue
        elif shape_in(local_prints[name]) != shape_in(run_prints[name]):
            local_shape = shape_in(local_prints[name])
            run_shape = shape_in(run_prints[name])
            reason = f"has the shape {local_shape} here, and {run_shape} there"
        elif not may_be_same(local_prints[name], run_prints[name]):
            reason = "has other values, and cannot be replaced in another dtype or while offloaded"
        else:
            continue
        raise ConfigError(
            f"this machine's base differs from that of the run in {place}: the frozen tensor "
            f"{name!r} {reason}. Load the same weights on all machines; for another base, start a "
            "new run in another folder"
        )


def frozen_to_replace(
    worker: Worker, config: WorkerConfig, proposal: Run, run: Run, resumes: bool
) -> StoreCoroutine[dict[int, int]]:
    """Returns the run's checksum of each frozen tensor that differs here, by the tensor's number.

    Args:
        worker: this machine's worker.
        config: this machine's configuration.
        proposal: the run that this machine would create.
        run: the run that it has found in the store.
        resumes: whether its script has loaded a checkpoint.

    Raises:
        ConfigError: the tensors cannot be replaced, or that would undo the script's writes.
    """
    _check_irreplaceable(proposal, run, config.place)
    run_tensors = frozen_in(run)
    differing = {
        number: run_tensors[name].checksum
        for number, (name, local_tensor) in enumerate(frozen_in(proposal).items())
        if name in run_tensors
        and local_tensor.dtype == run_tensors[name].dtype
        and local_tensor != run_tensors[name]
    }
    if not differing:
        return {}
    first = worker.frozen[min(differing)][0]
    problem = (
        f"this machine's frozen tensor {first!r} differs from that of the run in {config.place}"
    )
    tensors = (worker.frozen[number][1] for number in differing)
    if trains_a_mirror(worker) or any(is_quantized(local(tensor)) for tensor in tensors):
        raise ConfigError(
            f"{problem}, and cannot be replaced if it is quantized or under ZeRO-3. Load the same "
            "weights on all machines"
        )
    # A script that loads another base at every start has done so before any step, too.
    checksums = [tensor.checksum for tensor in frozen_in(proposal).values()]
    mark = sha256(json.dumps(checksums).encode()).hexdigest()[:16]
    if resumes and (yield Names("lists")) and mark not in (yield Names(REPLACED)):
        raise ConfigError(
            f"{problem}: it has changed since the run began, as by a merge, or comes from another "
            "file. To continue from this checkpoint, copy it to all machines, and give a new folder"
        )
    yield Create(f"{REPLACED}/{mark}", b"")
    log_warning(
        "different-weights",
        "machine %d: %d frozen tensors differ from the run's, first %r, and are replaced by the "
        "run's tensors",
        config.rank, len(differing), first,
    )  # fmt: skip
    return differing
