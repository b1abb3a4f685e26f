"""The default compressors."""

from __future__ import annotations

from thinwire.algorithm.compress.base import Compressor
from thinwire.algorithm.compress.sign import Sign, TwoLevel
from thinwire.algorithm.compress.topk import TopK

THINNING = 0.75
"""The default exponent of the sparsity warm-up; bench/short_runs.py compares it with others."""
SPARSE: Compressor = TopK(density=0.05, thinning=THINNING) >> TwoLevel()
"""The default of Qsparse-local-SGD. With a lower density language models fall behind DDP."""
FOR_HUBS: Compressor = TopK(density=0.01, thinning=THINNING) >> Sign()
"""The default of a hub, in both directions. A hub can apply many one-bit updates in one loop."""
