"""What evening out updates, as `isoloco` does, adds to a plan: seconds and memory, and no byte.

Its work is matrix products, like a local step's. So its time is estimated from the step's. The
ratio was measured on a CPU, where both are in float32; on a GPU both are in bfloat16.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from thinwire.algorithm.evening import BATCH
from thinwire.simulate.plan import DEFAULT, Cost, Job

AS_TOKENS = 2048
"""Evening takes about as long as a local step on so many tokens: fewer at GPT-2's shapes
(bench/results/evening.md), and more in wider models, whose tiles have the full size."""
COPIES = 6
"""Temporaries of the size of a batch of matrices."""


@dataclass(frozen=True)
class IsotropicPlan:
    """`isoloco`: the compression of `qsparse_local_sgd`, and evened updates.

    Args:
        H: the fewest local steps a round that keep machines as busy as asked.
        seconds: that evening adds to a round.
        utilisation: the part of a round of H steps in which machines train.
        peak_bytes: that it adds to a round's memory on a device.
    """

    H: int
    seconds: float
    utilisation: float
    peak_bytes: int


def isotropic(job: Job, found: Sequence[Cost], tokens: int) -> IsotropicPlan | None:
    """Returns the plan for `isoloco`; None if the link is fast enough for DDP, or too slow for it.

    Args:
        job: what is to be trained.
        found: the cost of each method.
        tokens: in one local step of a worker.
    """
    plain = next(cost for cost in found if cost.option.name == DEFAULT)
    seconds = job.step * AS_TOKENS / tokens
    cost = replace(plain, code=plain.code + seconds)
    H = job.H_for(cost.pause)
    if found[0].H_needed == 1 or job.most_H < H:
        return None
    peak = 2 * job.part + 4 * COPIES * min(job.part, BATCH["cuda"])
    return IsotropicPlan(H, seconds, cost.utilisation(H, job.step), peak)
