"""Finds the frozen tensors in which a machine differs from its run; refuses the unsafe cases."""

from __future__ import annotations

import json
from collections.abc import Sequence
from hashlib import sha256

from thinwire.base.warning import log_warning
from thinwire.bucket.calls import Create, Names, StoreCoroutine
from thinwire.bucket.checkpoints import trains_a_mirror
from thinwire.bucket.manifests import WorkerConfig
from thinwire.errors import ConfigError
from thinwire.replica.site import local
from thinwire.replica.worker import Worker
from thinwire.replica.writes import is_quantized

REPLACED = "replaced"


def frozen_to_replace(
    worker: Worker, config: WorkerConfig, own: Sequence[int], of_run: Sequence[int], resumes: bool
) -> StoreCoroutine[dict[int, int]]:
    """Returns the run's checksum of each frozen tensor that differs here, by the tensor's number.

    Args:
        worker: the machine's.
        config: the machine's.
        own: the checksums of its frozen tensors.
        of_run: those of the run's.
        resumes: whether its script has loaded a checkpoint.

    Raises:
        ConfigError: they cannot be replaced, or that would undo what the script has written.
    """
    pairs = enumerate(zip(own, of_run, strict=True))
    differing = {number: theirs for number, (ours, theirs) in pairs if ours != theirs}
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
    mark = sha256(json.dumps(list(own)).encode()).hexdigest()[:16]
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
