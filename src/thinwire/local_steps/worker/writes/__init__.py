"""Finds out what a program has written into its model. Import all of it from here.

Each worker has one `WriteWatch`, `worker.writes`, which knows when to ask which question:

    changes.py     Has the program loaded, frozen or added tensors between two rounds?
    edits.py       Does it write to weights between steps, as a pruning mask does?
    frozen.py      Has it written to weights that no round moves?
    since_step.py  Does the model hold other weights right now, such as an average?
    samples.py     compares a few entries of each tensor, for edits.py and since_step.py
"""

from thinwire.local_steps.worker.writes.changes import (
    Change,
    TrackedModel,
    carried,
    compare_changes,
)
from thinwire.local_steps.worker.writes.edits import EDITS
from thinwire.local_steps.worker.writes.frozen import is_quantized, quantized_sums, tensors_inside
from thinwire.local_steps.worker.writes.samples import Samples, Writes, spread
from thinwire.local_steps.worker.writes.since_step import SinceStep
from thinwire.local_steps.worker.writes.watch import WriteWatch

__all__ = [
    "EDITS",
    "Change",
    "Samples",
    "SinceStep",
    "TrackedModel",
    "WriteWatch",
    "Writes",
    "carried",
    "compare_changes",
    "is_quantized",
    "quantized_sums",
    "spread",
    "tensors_inside",
]
