"""Tests every gpu kernel on a device before rounds use it.

A kernel may not start, because Triton, a C compiler or a writable cache folder is missing, or may
give other bits than the CPU. Rounds then run on the host, with the same results.

The test vector has few entries, all of kinds that devices or their compilers are known to get
wrong: subnormals, which they may take for zero, zeros of both signs, ties, and products whose sum
differs when it is rounded once. Triton compiles a kernel again for each set of constants, so more
trials follow, with all that the default's rounds use for groups of other lengths.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import product
from typing import Any

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.flat import starts_of
from thinwire.errors import ConfigError
from thinwire.kernels import gradient_format as form
from thinwire.kernels import reference
from thinwire.kernels.conventions import CHUNK, HELD, PARAM_DTYPES, Entries, PendingUpdate
from thinwire.kernels.gradient_format import BLOCK, FLOAT_BITS, Sections, sections_of
from thinwire.kernels.gradient_tiles import MeanScaling, PendingGradient, Segment, Tiling
from thinwire.kernels.masks import mask_of
from thinwire.kernels.triton_errors import summary, triton_version

Send = Callable[[Tensor], Tensor]
"""Copies a tensor from the host to the device of a table's vectors."""
Trial = Callable[[Any, Send], Any]
"""Calls an operation of a table; returns its results, and the arguments that it has changed."""

KEY = (0x12345678, 0x9ABCDEF0)
STARTS = (0, 0, 300, 600, 900, 1000)
LEVELS, BITS = 32767, 15
"""Codes of 15 bits use all planes that there are: of 8, 4, 2 and 1 bits."""


def vector() -> Tensor:
    """Returns (1000,) float32: normal numbers, subnormal ones, normal ones, and ties with zeros."""
    unit = reference.words(STARTS[-1], KEY).double() / 2**31 - 1
    unit[300:600] *= 2.0**-130
    unit[900:] = (3 * unit[900:]).round()
    return unit.float()


def trials(
    v: Tensor | None = None, starts: Tensor | None = None, defined: Any = reference
) -> dict[str, Trial]:
    """Returns a trial of each operation that runs on a device, by the operation's name.

    Args:
        v: (n,) float32 on the host to try them on; None for a few entries that compilers get wrong.
        starts: (G + 1,) int64, its groups.
        defined: the table of kernels that gives the correct results, on the host.
    """
    v, starts = (vector(), host.ints(STARTS)) if v is None or starts is None else (v, starts)
    n, lengths = len(v), starts.diff()
    counts = lengths.clamp(max=(0.3 * lengths).ceil().long())
    index = defined.topk(v, starts, counts)
    padded = starts_of(host.ints([1 << (m - 1).bit_length() if m else 0 for m in lengths.tolist()]))
    largest = defined.norms(v, starts, "max")
    low, high = defined.extrema(v, starts)
    step = (high - low) / LEVELS
    packed = defined.quantize_levels(v, starts, low, step, LEVELS, KEY)
    coded = BITS, starts, low.double(), step.double()
    signs, means = defined.signs(v, starts)
    pairs = defined.pack(torch.arange(n, dtype=torch.int32, device=host.CPU) // 3 % 4, 2)
    books = torch.stack([low, step, -means, high], 1)
    # A whole block of codes and some more: the host checks what is not a whole block.
    block = defined.pack(torch.arange(4100, dtype=torch.int32, device=host.CPU) % 15, 4)

    def divide(table: Any, to: Send) -> Any:
        x = to(v)
        return table.divide(x, 3, starts), x

    # For as many entries as above a bitmap is shortest; for a hundredth of all, Golomb-Rice is.
    few = lengths.clamp(max=(0.01 * lengths).ceil().long())
    places = [(index, counts), (defined.topk(v, starts, few), few)]
    sections = [(defined.encode_index(at, k, starts), k) for at, k in places]

    def hadamard(table: Any, to: Send) -> Any:
        turned = table.hadamard(to(v), starts, padded, KEY, False)
        return turned, table.hadamard(turned, starts, padded, KEY, True)

    def pending(to: Send) -> PendingUpdate:
        parts = torch.split(v.flip(0), [n // 3, n // 3, n - 2 * (n // 3)])
        held = (part.to(t) for part, t in zip(parts, PARAM_DTYPES, strict=True))
        return PendingUpdate(to(v), tuple(to(part) for part in held), to(v * 0.1), 0.9)

    def update_residual(table: Any, to: Send) -> Any:
        given = pending(to)
        table.update_residual(given)
        return given.residual

    def keep_largest(table: Any, to: Send) -> Any:
        x = to(v)
        return table.keep_largest(x, starts, counts), x[: len(index)]

    def updates(to: Send) -> list[Entries]:
        """Returns updates with an index, with a mask that begins inside a byte, and dense."""
        at, mask = to(index + 5), to(mask_of(index + 5, n + 5))
        values, dense = to(v[index]), Entries(to(v.flip(0)))
        return [Entries(values, at, first=5), Entries(values, mask=mask, first=5), dense]

    def add_entries(table: Any, to: Send) -> Any:
        x = to(v)
        for update in updates(to):
            table.add_entries(x, update, 0.3)
        return x

    def apply_updates(table: Any, to: Send) -> Any:
        params = tuple(to(part) for part in torch.split(v * 0.7, [n // 3, n - n // 3]))
        given, received = PendingUpdate(to(v), params, to(v * 0.1), 0.9), updates(to)
        table.apply_updates(given, received[1], received, 3, 0.7)
        return given.anchor, given.params, given.residual

    return {
        "words": lambda table, to: table.words(n, KEY),
        "first_nonfinite": lambda table, to: table.first_nonfinite(to(v / 0.0), starts),
        "divide": divide,
        "checksums": lambda table, to: table.checksums(to(v), starts),
        "topk": lambda table, to: table.topk(to(v), starts, counts),
        "randk": lambda table, to: table.randk(starts, counts, KEY),
        "norms": lambda table, to: [table.norms(to(v), starts, k) for k in ("l1", "l2", "max")],
        "extrema": lambda table, to: table.extrema(to(v), starts),
        "quantize": lambda table, to: table.quantize(to(v), starts, largest, LEVELS, KEY),
        "quantize_levels": lambda table, to: table.quantize_levels(
            to(v), starts, low, step, LEVELS, KEY
        ),
        "signs": lambda table, to: table.signs(to(v), starts),
        "two_levels": lambda table, to: table.two_levels(to(v), starts),
        "look_up": lambda table, to: table.look_up(to(pairs), 2, starts, books),
        "fit": lambda table, to: table.fit(
            to(v), to(signs), 1, starts, -means.double(), means.double()
        ),
        "decode": lambda table, to: table.decode(to(packed), *coded),
        "hadamard": hadamard,
        "pack": lambda table, to: table.pack(to(defined.unpack(packed, n, BITS)), BITS),
        "unpack": lambda table, to: table.unpack(to(packed), n, BITS),
        "largest_code": lambda table, to: table.largest_code(to(block), 4100, 4),
        "encode_index": lambda table, to: [
            table.encode_index(to(at), k, starts) for at, k in places
        ],
        "decode_index": lambda table, to: [
            table.decode_index(to(section), k, starts) for section, k in sections
        ],
        "materialize": lambda table, to: table.materialize(pending(to)),
        "topk_pending": lambda table, to: table.topk_pending(pending(to), starts, counts),
        "update_residual": update_residual,
        "keep_largest": keep_largest,
        "add_entries": add_entries,
        "apply_updates": apply_updates,
        **_gradient_trials(v, 4, defined),
    }


def _gradient_trials(v: Tensor, bits: int, defined: Any) -> dict[str, Trial]:
    """Returns trials on a precise vector, and on matrices with many and few rows, in 3 dtypes."""
    matrices = [v.repeat(-(-rows * BLOCK // len(v)))[: rows * BLOCK] for rows in (32, 9)]
    gradients = [t.to(dtype) for t, dtype in zip((v, *matrices), PARAM_DTYPES, strict=True)]
    lengths = [len(gradient) for gradient in gradients]
    segments = [Segment(index, 0, n, BLOCK if index else 1) for index, n in enumerate(lengths)]
    precise = segments[0]._replace(span=form.precise_span(bits))
    tiling, of_floats = Tiling.of(lengths, [precise, *segments[1:]]), Tiling.of(lengths, segments)

    def pending(to: Send, *addends: Tensor) -> PendingGradient:
        residuals = [to((0.1 * gradient.flip(0)).bfloat16()) for gradient in gradients]
        bodies = [sections_of(to(addend), bits) for addend in addends]
        return PendingGradient(tiling, [*map(to, gradients)], residuals, 0.7, bodies)

    def in_floats(to: Send) -> PendingGradient:
        return pending(to)._replace(tiling=of_floats)

    other = defined.encode_gradient(pending(Tensor.clone)._replace(factor=-0.4), bits)
    own = defined.encode_gradient(pending(Tensor.clone, other), bits)
    floats, peaks = defined.gather_gradient(in_floats(Tensor.clone))

    def apply_gradients(table: Any, to: Send) -> Any:
        coded, plain = pending(to, other), in_floats(to)
        bodies = [sections_of(to(body), bits) for body in (other, own)]
        scaling = MeanScaling(0.3, to(host.floats([2.0])), to(host.zeros(len(lengths)).bool()))
        table.apply_gradients(coded, bodies[1], bodies, bits, scaling)
        halves = Sections.of_floats(to(0.5 * floats), to(peaks.gt(0.5).int()))
        table.apply_gradients(plain, halves, [halves], FLOAT_BITS, MeanScaling(0.3))
        return coded.gradients, coded.residuals, plain.gradients, plain.residuals

    return {
        "encode_gradient": lambda table, to: table.encode_gradient(
            pending(to, other), bits, bits > 2
        ),
        "gather_gradient": lambda table, to: table.gather_gradient(in_floats(to)),
        "apply_gradients": apply_gradients,
    }


def variants() -> Iterator[tuple[str, Trial]]:
    """Yields more trials, by name, whose kernels depend on the length of a group or of a code."""
    for longest in (*HELD, HELD[-1] + 1):
        yield from _selections(longest)
    # The second group is summed in two pieces. The first has only zeros, and so takes one loop.
    v, starts = host.zeros(CHUNK + 500), host.ints([0, CHUNK - 500, CHUNK + 500])
    v[-STARTS[-1] :] = vector()
    yield "two_levels of several pieces", lambda table, to: table.two_levels(to(v), starts)
    codes = torch.arange(1000, dtype=torch.int32, device=host.CPU) // 3 % 4
    packed = reference.pack(codes, 2)
    yield "pack of 2 bits", lambda table, to: table.pack(to(codes), 2)
    yield "unpack of 2 bits", lambda table, to: table.unpack(to(packed), len(codes), 2)
    yield from _gradient_variants()


def _gradient_variants() -> Iterator[tuple[str, Trial]]:
    # A tensor of an odd length takes the kernels that read one element at a time.
    for bits, v in product(form.BITS, (vector(), vector()[1:])):
        for operation, trial in _gradient_trials(v, bits, reference).items():
            yield f"{operation} of {bits} bits", trial


def _selections(longest: int) -> Iterator[tuple[str, Trial]]:
    v = vector().repeat(longest // STARTS[-1] + 1)[:longest]
    starts, counts = host.ints([0, longest]), host.ints([longest // 20])

    def topk_pending(table: Any, to: Send) -> Any:
        pending = PendingUpdate(to(v), (to(v.flip(0)),), to(v * 0.1), 0.9)
        return table.topk_pending(pending, starts, counts)

    def keep_largest(table: Any, to: Send) -> Any:
        x = to(v)
        return table.keep_largest(x, starts, 10 * counts), x[: 10 * int(counts)]

    yield f"topk of {longest} entries", lambda table, to: table.topk(to(v), starts, counts)
    yield f"topk_pending of {longest} entries", topk_pending
    yield f"keep_largest of {longest} entries", keep_largest


def fault(
    table: Any, to: Send, v: Tensor | None = None, starts: Tensor | None = None,
    defined: Any = reference,
) -> str:  # fmt: skip
    """Returns the first operation that fails on a device or gives other bits there, or "".

    Args:
        table: the kernels of the device.
        to: copies a tensor there.
        v: the test vector; see `trials`.
        starts: its groups.
        defined: the table that gives the correct results.
    """

    def all_trials() -> Iterator[tuple[str, Trial]]:
        yield from trials(v, starts, defined).items()
        yield from variants() if v is None else ()

    return _first_fault(all_trials(), table, to, defined)


def gradient_fault(table: Any, to: Send) -> str:
    """Like `fault`, for only the gradient codec's operations, at every width."""
    return _first_fault(_gradient_variants(), table, to, reference)


def _first_fault(named: Iterable[tuple[str, Trial]], table: Any, to: Send, defined: Any) -> str:
    operation = "Triton"
    try:
        for operation, trial in named:
            if _bits(trial(table, to)) != _bits(trial(defined, Tensor.clone)):
                return f"{operation} is not bit-identical to the CPU, {triton_version()}"
    except Exception as error:  # Whatever a compiler, a driver or a full disk may raise.
        # `launch` adds what to do in a round; here the host takes over by itself.
        cause = error.__cause__ if isinstance(error, ConfigError) else None
        return f"{operation} fails: {summary(cause or error)}"
    return ""


def _bits(answer: Any) -> Any:
    """Returns an answer with its tensors as bytes, in which -0.0 differs from 0.0."""
    if isinstance(answer, tuple | list):
        return [_bits(part) for part in answer]
    return bytes(host.bytes_of(answer)) if isinstance(answer, Tensor) else answer
