"""A worker trains ahead of the global model, towards what it has not sent yet.

    local steps begin at    anchor - lookahead (residual + the update in flight)

From the anchor itself it would learn again what waits in its residual, and overshoot once all that
is sent.
"""

from __future__ import annotations

import numpy as np

from thinwire.algorithm.default_method.sample import PerTensor

STABLE_STEP_SIZE = 2.0
"""Up to this step size, a lookahead of a half keeps any delay stable; see
docs/concepts/local-steps.md."""


def fractions(step_sizes: PerTensor) -> PerTensor:
    """Returns each tensor's lookahead.

    Example:
        >>> fractions(np.array([1.0, 2.0, 4.0])).tolist()
        [0.5, 0.5, 0.25]
    """
    # Never further than its own steps have gone: else workers would swing against each other.
    return 1.0 / np.maximum(STABLE_STEP_SIZE, step_sizes)
