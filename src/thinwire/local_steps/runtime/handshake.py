"""How a worker joins the others: they compare their settings, and start from one model."""

from __future__ import annotations

import json
import logging
from typing import Any

from isal.isal_zlib import crc32
from torch import nn

from thinwire.algorithm.exchange.chain import adopt, adopt_all, broadcast
from thinwire.algorithm.exchange.consensus import agree, digest, hello
from thinwire.algorithm.serialization.frame import Address
from thinwire.base.log import for_own_code
from thinwire.base.private_apis.torch import is_sharded
from thinwire.base.units import format_size
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError
from thinwire.local_steps.runtime.resume import MARK
from thinwire.local_steps.worker.membership import Membership
from thinwire.local_steps.worker.site import all_in_site, difference_in_site, fail_together, local
from thinwire.local_steps.worker.statistics import statistics_in
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.ranks import CommCoroutine
from thinwire.transport.ranks.base import at_site

LOG = logging.getLogger("thinwire")


def join(worker: Worker) -> CommCoroutine[None]:
    """Agrees with all ranks on the settings and starts from rank 0's parameters and buffers."""
    members = worker.members
    if members.site.size > 1:
        yield from _join_site(worker)
    members.run, equal, apart = yield from worker.fail_together(
        agree(handshake(worker), *worker.place)
    )
    differing = [local(worker.frozen[number][1]) for number in apart]
    yield from adopt_all(differing, members.run, *worker.place)
    if apart:
        worker.shared.begin()
        worker.writes.frozen.accept()
    frozen = [worker.frozen[n][0] for n in apart if isinstance(worker.frozen[n][1], nn.Parameter)]
    if frozen and members.is_first:
        LOG.info(
            "%d frozen tensors differ between ranks, first %r: all have received rank 0's",
            len(frozen), frozen[0],
        )  # fmt: skip
    # Workers with separate models differ when they resume, and each gets its own model back.
    resumes = not worker.settings.in_step and any(MARK in g for g in worker.inner.param_groups)
    if not (equal or resumes) and members.is_first and not members.is_simulated:
        log_warning(
            "different-weights",
            "the ranks began with different weights, and all now receive rank 0's (%s). A copy "
            "made before, such as a teacher or an average, still differs between ranks. To send "
            "nothing, build the model from one seed on all ranks",
            format_size(worker.anchor.nbytes),
        )  # fmt: skip
    if not equal:
        worker.restart((yield from broadcast(worker.state.anchor, members.run, 0, *worker.place)))
    yield from worker.broadcast_in_site()
    if members.is_first:
        for note in worker.notes:
            for_own_code(note)


def join_site(worker: Worker) -> CommCoroutine[None]:
    """Agrees with the ranks of this site, before they join a group as one worker.

    Raises:
        ConfigError: a rank's settings are invalid, or the ranks' settings differ; on all ranks.
    """
    if worker.site.size > 1:
        yield from _join_site(worker)
    yield from worker.fail_together(_checked(worker.members))


def refuse(members: Membership) -> CommCoroutine[None]:
    """Takes part in the handshake for a rank that has a problem, so that nobody waits for it.

    Raises:
        ConfigError: always; the ranks that wait for this one raise it, too.
    """
    info, site, (rank, N, _) = {"problem": str(members.problem)}, members.site, members.together
    if site.size > 1:
        yield from all_in_site(info, site, Address(0, 0, 0), problems=True)
    asks = members.fixed and (N > 1 or site.size > 1)
    told: CommCoroutine[Any] = agree(info, rank, N) if asks else _checked(members)
    yield from fail_together(told, site, Address(0, 0, site.rank))


def _checked(members: Membership) -> CommCoroutine[None]:
    members.check()
    yield from ()


def _join_site(worker: Worker) -> CommCoroutine[None]:
    """Agrees with the ranks of this site; replicated tensors start with rank 0's values."""
    site, members = worker.site, worker.members
    held = [p for _, p in [*worker.named, *worker.frozen] if not is_sharded(p)]
    info = {**handshake(worker), "shares": worker.spans.shares, "alike": [digest(p) for p in held]}
    infos = yield from all_in_site(info, site, Address(0, 0, 0), problems=True)
    if (error := difference_in_site(infos)) is not None:
        members.problem = members.problem or ConfigError(error)
    if members.problem is None and "problem" in infos[site.rank]:
        # The message was corrupted in transit. As this rank's problem, it fails all ranks.
        members.problem = ConfigError(
            f"in one site, rank 0 cannot read the hello of rank {site.rank}: "
            f"{infos[site.rank]['problem']}. Start the run again"
        )
    if members.problem is not None or any("problem" in info for info in infos):
        return
    members.site_run = crc32(json.dumps([info["tensors"] for info in infos]).encode())
    alike = zip(*(info["alike"] for info in infos), strict=True)
    apart = [p for p, hashes in zip(held, alike, strict=True) if len(set(hashes)) > 1]
    for p in apart:
        yield from at_site(adopt(p, members.site_run, site.rank, site.size))
    if apart:
        worker.start_again()


def handshake(worker: Worker) -> dict[str, Any]:
    """Returns the hello message that this worker sends when it joins the others, as JSON."""
    if worker.members.problem is not None:
        return {"problem": str(worker.members.problem)}
    # `watch` may change from one start to the next, but must be equal on all ranks.
    settings = {**worker.agreed_settings, "watch": worker.settings.watch.to_json()}
    own = hello(settings, worker.tensors, worker.state.anchor, worker.sums)
    if (statistics := statistics_in(worker.shared)) and worker.settings.in_step:
        # Only here do buffers="auto" and "local" send different frames.
        own["statistics"] = sum(statistics.sizes)
    return own | ({"quantized": worker.quantized} if worker.quantized else {})
