"""Evens out the singular values of matrices: fast, or bit-identically on every CPU and device.

`orthogonalized` is the fast way. `flatten_spectrum` is for a result that replicas must share.
An SVD, or a product of float matrices, depends on the order of its sums, and so on the processor
and the number of threads. Here each factor is first rounded to whole numbers up to 128, times a
power of two for each row. Sums of 1024 such products stay within 2^24, so they are exact in float32
in any order, and also where a device multiplies in TF32 or bfloat16. All other steps are single
IEEE operations, or `norms` with its fixed order.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.base import host
from thinwire.base.private_apis.torch import cpu_has_bfloat16

TERMS = 1024
"""The most products in one exact sum: 128 * 128 * 1024 = 2^24."""
STEPS = ((3.4445, -4.775, 2.0315),) * 5
"""The coefficients of each Newton-Schulz step, as Muon has them."""
MIN_BFLOAT16_ROWS = 96
"""With fewer rows, a CPU's products are too short to repay the conversion."""
TINY = 2.0**-50
"""Rows of a smaller magnitude round to zero, so that no product is subnormal."""
EXPONENT, ONE = 0x7F800000, 0x3F800000
"""The bits of a float32 that hold its exponent, and the bits of 1.0."""


def orthogonalized(X: Tensor) -> Tensor:
    """Returns matrices with the same singular vectors, and singular values near 1.

    Cost: 15 batched products, in 16 bits where the hardware has instructions for them;
    5 (4 r + 2 r^2 / c) operations an entry. Long matrices on a CPU take 4 r + 34 r^2 / c.

    Args:
        X: (b, r, c) float32, each of norm 1 at most; it is fastest for r <= c.

    Example:
        >>> X = orthogonalized(torch.diag(torch.tensor([0.9, 0.3, 0.03]))[None])
        >>> bool(X[0].diagonal().min() > 0.6)
        True
    """
    rows, columns = X.shape[1:]
    dtype = _fast_dtype(X.device, rows)
    is_long = columns >= (2 if dtype == torch.float32 else 8) * rows
    with torch.autocast(X.device.type, enabled=False):
        if X.device.type == "cpu" and is_long and _has_full_precision():
            return _by_gram_matrix(X)
        X = X.to(dtype)
        for a, b, c in STEPS:
            A = X @ X.mT
            X = torch.baddbmm(X, torch.baddbmm(A, A, A, beta=b, alpha=c), X, beta=a)
    return X.float()


def _by_gram_matrix(X: Tensor) -> Tensor:
    """Takes the same steps on X X^T, and multiplies X only once."""

    def factor(A: Tensor, a: float, b: float, c: float) -> Tensor:
        P = torch.baddbmm(A, A, A, beta=b, alpha=c)
        P.diagonal(dim1=1, dim2=2).add_(a)
        return P

    A = X @ X.mT
    Q = P = factor(A, *STEPS[0])
    for coefficients in STEPS[1:]:
        A = P @ A @ P
        P = factor(A, *coefficients)
        Q = P @ Q
    # In the layout of X, since work on two layouts at once is slow.
    if X.stride(2) == 1:
        return torch.bmm(Q, X, out=host.shaped_like(X))
    return torch.bmm(X.mT, Q.mT, out=host.shaped_like(X.mT)).mT


def _has_full_precision() -> bool:
    """Returns whether the program has left the precision of a CPU's float32 products alone."""
    # With less, X X^T gets negative eigenvalues, on which the steps diverge.
    products = getattr(torch.backends.mkldnn, "matmul", None)
    if products is None:
        return torch.get_float32_matmul_precision() == "highest"
    return products.fp32_precision in ("none", "ieee")


def _fast_dtype(device: torch.device, rows: int) -> torch.dtype:
    """Returns the dtype in which a device multiplies fastest; before Ampere it lacks bfloat16."""
    if device.type == "cpu":
        # Other processors would emulate it, ten times as slowly.
        pays = rows >= MIN_BFLOAT16_ROWS and cpu_has_bfloat16()
        return torch.bfloat16 if pays else torch.float32
    nvidia = device.type == "cuda" and torch.version.cuda is not None and torch.cuda.device_count()
    old = nvidia and torch.cuda.get_device_capability(device) < (8, 0)
    return torch.float16 if old else torch.bfloat16


def flatten_spectrum(M: Tensor) -> None:
    """Gives all singular values of a matrix about their mean, in place.

    X = U V^T by Newton-Schulz steps; M = X <X, M> / <X, X>, the multiple of X nearest to M. Rows
    and columns that are zero stay zero.

    Cost: 5 (4 r + 2 r^2 / c) operations an entry, for r <= c rows and columns; six copies of M.

    Args:
        M: (r, c) float32; it may be a view.

    Example:
        >>> M = torch.diag(torch.tensor([3.0, 2.0, 1.0]))
        >>> flatten_spectrum(M)
        >>> bool(M.diagonal().max() < 1.7 * M.diagonal().min())
        True
    """
    wide = M if len(M) <= M.shape[1] else M.T
    X = wide.clone(memory_format=torch.contiguous_format)
    size = _norm(X)
    if not 1e-30 < size < 1e30:
        return
    first = X.mul_(host.float_(1 / size)).clone()
    # A round may run inside the program's autocast, which would round the sums.
    with torch.autocast(M.device.type, enabled=False):
        for a, b, c in STEPS:
            X = _step(X, a, b, c)
    # <X, first> from three norms, whose sums have a fixed order; `first` has the norm 1.
    length = _norm(X)
    inner = (_norm(first.mul_(host.float_(length)).add_(X)) ** 2 - 2 * length**2) / (2 * length)
    # The sign of a zero depends on the order of a sum; adding 0 makes it positive.
    wide.copy_(X.mul_(host.float_(size * inner / length**2)).add_(0.0))


def _step(X: Tensor, a: float, b: float, c: float) -> Tensor:
    """Returns a X + (b A + c A^2) X, with A = X X^T; overwrites X."""
    rows = _whole(X, 1)
    A = _product(rows, rows)
    del rows
    # The diagonal is far larger than the rest, and would leave it only a few levels.
    D = A.diagonal().clone()
    A.fill_diagonal_(0)
    rest = _whole(A, 1)
    # A^2 = rest^2 + D rest + rest D + D^2.
    B = _product(rest, rest).mul_(host.float_(c))
    B.add_(A.mul_((D[:, None] + D).mul_(host.float_(c)).add_(host.float_(b))))
    diagonal = (D * host.float_(c)).add_(host.float_(b)).mul_(D).add_(B.diagonal())
    B.fill_diagonal_(0)
    columns, scales = _whole(X, 0)
    mixed = _product(_whole(B, 1), (columns.T, scales.T))
    return X.mul_(diagonal.add_(host.float_(a))[:, None]).add_(mixed)


def round_for_exact_products(stacks: Sequence[Tensor]) -> None:
    """Rounds matrices in place, so that sums of up to `TERMS` products along a column are exact.

    Args:
        stacks: each is (..., rows, columns) float32. They share some operations.
    """
    shapes = [torch.Size((*X.shape[:-2], 1, X.shape[-1])) for X in stacks]
    sizes = [shape.numel() for shape in shapes]
    scales = stacks[0].new_empty(sum(sizes))
    parts = [*map(Tensor.view, scales.split_with_sizes(sizes), shapes)]
    for X, largest in zip(stacks, parts, strict=True):
        torch.amax(X.abs(), -2, keepdim=True, out=largest)
    _powers(scales)
    # A float32 sum with this multiple of the power of two keeps only whole 64ths of that power.
    shift = 1.5 * 2**23 / 64
    for X, powers in zip(stacks, parts, strict=True):
        X.add_(powers, alpha=shift).sub_(powers, alpha=shift)


def _whole(X: Tensor, along: int) -> tuple[Tensor, Tensor]:
    """Returns whole numbers up to 128, and a power of two for each row (1) or column (0)."""
    largest = torch.maximum(X.amax(along, keepdim=True), X.amin(along, keepdim=True).neg_())
    powers = _powers(largest)
    inverse = (2 * ONE - powers.view(torch.int32)).view(torch.float32)
    return torch.mul(X, inverse.mul_(64)).round_(), powers.mul_(1 / 64)


def _powers(largest: Tensor) -> Tensor:
    """Rounds magnitudes down to powers of two, of at least `TINY`, in place."""
    return largest.clamp_(min=TINY).view(torch.int32).bitwise_and_(EXPONENT).view(torch.float32)


def _product(left: tuple[Tensor, Tensor], right: tuple[Tensor, Tensor]) -> Tensor:
    """Returns left @ right^T, of two matrices that are given as whole numbers and row scales."""
    (P, p), (Q, q) = left, right
    total = P[:, :TERMS] @ Q[:, :TERMS].T
    for at in range(TERMS, P.shape[1], TERMS):
        total.add_(P[:, at : at + TERMS] @ Q[:, at : at + TERMS].T)
    return total.mul_(p).mul_(q.T)


def _norm(X: Tensor) -> float:
    return float(kernels.active(X.device).norms(X.view(-1), host.ints([0, X.numel()]), "l2"))
