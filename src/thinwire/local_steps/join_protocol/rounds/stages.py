"""The schedule of H="auto" in a run's manifests."""

from __future__ import annotations

from thinwire.base.schedules import Stages
from thinwire.coordination.store.calls import (
    StoreCoroutine,
)
from thinwire.local_steps.join_protocol.model.catch_up_wait import CatchUpWait
from thinwire.local_steps.join_protocol.state.run_state import (
    Metadata,
    first_open_round,
    merged_stages,
    with_first_sparsity,
)
from thinwire.local_steps.runtime.pacer import Pacer, Times
from thinwire.local_steps.store_rounds.manifests import (
    Manifests,
)
from thinwire.local_steps.store_rounds.metadata import largest_times


def next_stages(
    stages: Stages, round: int, metadata: Metadata, pacer: Pacer, catch_up_wait: CatchUpWait
) -> Stages:
    """Returns the schedule for the manifest of a round."""
    if round == 0:
        stages = with_first_sparsity(stages, metadata[min(metadata)].update.sparsity)
    first = first_open_round(stages, round)
    reported_times = largest_times(metadata, list(Times()))
    proposed = pacer.proposal(reported_times, stages, round, first)
    stage = catch_up_wait.proposal(stages.chosen[-1], proposed)
    return stages if stage is None else stages.then([stage._replace(first=first)])


def read_all_stages(manifests: Manifests) -> StoreCoroutine[list[list[int]] | None]:
    """Returns the schedule up to the last manifest, by which a worker counts the run's steps."""
    stages = manifests.last.stages if manifests.last else None
    while stages and (first := stages[0][0]):
        manifest = yield from manifests.read(first - 1)
        if manifest is None or not manifest.stages or manifest.stages[0][0] >= first:
            break
        stages = merged_stages(manifest.stages, stages)
    return stages
