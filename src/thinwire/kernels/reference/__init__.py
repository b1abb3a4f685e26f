"""The definition of every kernel, in plain torch: slow, but obvious.

Vectors arrive flat with their groups described by `starts`, int64 of shape (G + 1,): group g is
`v[starts[g]:starts[g + 1]]`, `starts[0]` is 0, `starts[-1]` is n, and groups may be empty. A
`key` is a pair of ints in [0, 2**32). Values are finite except where an operation says so.
"""

# The operations are imported for `Kernels`, which is the one list of their names.
# ruff: noqa: F401
# mypy: implicit-reexport

from __future__ import annotations

from thinwire.kernels.reference.codes import decode_codes, encode_codes, largest_code, pack, unpack
from thinwire.kernels.reference.gradients import apply_gradients, encode_gradient, gather_gradient
from thinwire.kernels.reference.index import decode_index, encode_index
from thinwire.kernels.reference.quantization import (
    decode,
    fit,
    look_up,
    quantize,
    quantize_levels,
    signs,
    two_levels,
)
from thinwire.kernels.reference.select import (
    add_entries,
    apply_updates,
    apply_with_momentum,
    keep_largest,
    materialize,
    randk,
    subtract_bodies,
    topk,
    topk_marked,
    topk_pending,
    update_residual,
)
from thinwire.kernels.reference.vectors import (
    checksums,
    divide,
    extrema,
    first_nonfinite,
    hadamard,
    norms,
    words,
)
