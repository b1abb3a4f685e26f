"""A worker trains ahead of the global model, towards what it has not sent yet.

    local steps begin at    anchor - lookahead (residual + the update in flight)

From the anchor itself it would learn again what waits in its residual, and overshoot once all that
is sent.
"""

from __future__ import annotations

NON_IID_LEAD = 0.2
"""With strongly non-IID data the lookahead is shorter by this factor: the others' residuals cancel
most of this one's, so the global model never gets where that points."""
MAX_LEAD = 0.8
"""What a worker does not train ahead by, it learns again during an overlapped round. With half, a
model that reaches its optimum within one round swings around it for dozens. It costs some deep
networks loss, so rule.py decides which runs get it."""
EVENED_REACH = 1.4
"""In those runs, an orthogonalized matrix looks ahead by so many times the length of its own steps.
Only about two thirds of its update point where these steps went."""


def fraction(
    step_size: float,
    boost: float = 1.0,
    is_orthogonalized: bool = False,
    may_swing: bool = True,
    is_non_iid: bool = False,
) -> float:
    """Returns the lookahead of a tensor."""
    # Never further than its own steps have gone: else workers would swing against each other.
    # The boost counts as steps, or a late round would add them again before it shows them.
    factor = step_size / boost
    share = 1 / max(2.0, factor)
    if may_swing:
        share = max(share, MAX_LEAD / max(1.0, factor))
        if is_orthogonalized:
            share = min(MAX_LEAD, EVENED_REACH / factor)
    if is_non_iid:
        # A boost shows that the mean keeps one direction, so the residuals have more in common.
        share *= min(1.0, NON_IID_LEAD * boost)
    return share
