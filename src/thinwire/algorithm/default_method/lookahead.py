"""Lookahead: a worker trains ahead of the global model (the anchor), along its unsent update.

    local steps begin at    anchor - lookahead (residual + the update in flight)

Starting from the anchor itself, the worker would relearn the progress that waits in its residual,
and overshoot once all of it is sent.
"""

from __future__ import annotations

import numpy as np

from thinwire.algorithm.default_method.sample import PerTensor

STABLE_STEP_SIZE = 2.0
"""Up to this step size, a lookahead of a half keeps any delay stable; see
docs/architecture.md."""


def fractions(step_sizes: PerTensor) -> PerTensor:
    """Returns each tensor's lookahead.

    Example:
        >>> fractions(np.array([1.0, 2.0, 4.0])).tolist()
        [0.5, 0.5, 0.25]
    """
    # Never further than the worker's own steps have gone, or the workers would oscillate.
    return 1.0 / np.maximum(STABLE_STEP_SIZE, step_sizes)
