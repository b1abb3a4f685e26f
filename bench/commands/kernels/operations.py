"""Benchmarks each kernel operation against plain torch on real model shapes: time and bytes."""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress import QSGD, Codes, TopK
from thinwire.algorithm.compress.pending import Pending
from thinwire.algorithm.exchange import RoundContext
from thinwire.algorithm.exchange.updates import Codec
from thinwire.base import host
from thinwire.base.flat import Difference, Spans
from thinwire.base.rng import Key
from thinwire.kernels import PendingUpdate
from thinwire.kernels.cpu.support import ALONE


def resnet50() -> list[tuple[str, tuple[int, ...]]]:
    """Returns (name, shape) of the 161 trainable tensors of ResNet-50 (v1.5), in order.

    Example:
        >>> import math
        >>> len(resnet50()), sum(math.prod(shape) for _, shape in resnet50())
        (161, 25557032)
    """
    out: list[tuple[str, tuple[int, ...]]] = []

    def conv(name: str, cout: int, cin: int, size: int) -> None:
        out.append((f"{name}.weight", (cout, cin, size, size)))

    def norm(name: str, width: int) -> None:
        out.extend([(f"{name}.weight", (width,)), (f"{name}.bias", (width,))])

    conv("conv1", 64, 3, 7)
    norm("bn1", 64)
    cin = 64
    for stage, blocks in enumerate((3, 4, 6, 3), start=1):
        width = 32 << stage
        for block in range(blocks):
            at = f"layer{stage}.{block}"
            for i, (cout, c, size) in enumerate(
                [(width, cin, 1), (width, width, 3), (4 * width, width, 1)], start=1
            ):
                conv(f"{at}.conv{i}", cout, c, size)
                norm(f"{at}.bn{i}", cout)
            if block == 0:
                conv(f"{at}.downsample.0", 4 * width, cin, 1)
                norm(f"{at}.downsample.1", 4 * width)
            cin = 4 * width
    out.extend([("fc.weight", (1000, 2048)), ("fc.bias", (1000,))])
    return out


def gpt2() -> list[tuple[str, tuple[int, ...]]]:
    """Returns (name, shape) of the 148 trainable tensors of GPT-2 small, with tied embeddings.

    Example:
        >>> import math
        >>> len(gpt2()), sum(math.prod(shape) for _, shape in gpt2())
        (148, 124439808)
    """
    out: list[tuple[str, tuple[int, ...]]] = [("wte", (50257, 768)), ("wpe", (1024, 768))]

    def linear(name: str, cin: int, cout: int) -> None:
        out.extend([(f"{name}.weight", (cin, cout)), (f"{name}.bias", (cout,))])

    def norm(name: str) -> None:
        out.extend([(f"{name}.weight", (768,)), (f"{name}.bias", (768,))])

    for block in range(12):
        at = f"h.{block}"
        norm(f"{at}.ln_1")
        linear(f"{at}.attn.c_attn", 768, 2304)
        linear(f"{at}.attn.c_proj", 768, 768)
        norm(f"{at}.ln_2")
        linear(f"{at}.mlp.c_fc", 768, 3072)
        linear(f"{at}.mlp.c_proj", 3072, 768)
    norm("ln_f")
    return out


KEY = (0x12345678, 0x9ABCDEF0)
REST = 0.02
"""Seconds to pause before a timing: several times as long as an idle OpenMP thread spins."""
TORCH_REPEATS = 3


@dataclass(frozen=True)
class Case:
    """One operation to benchmark.

    Args:
        op: the operation's name.
        run: runs the operation, and may return the number of bytes that it produced.
        torch: runs the same operation in plain torch; None if there is no equivalent.
        entropy: the minimum size in bytes of any encoding of such a message, or None.
    """

    op: str
    run: Callable[[], int | None]
    torch: Callable[[], object] | None = None
    entropy: float | None = None


def spans_of(name: str) -> Spans:
    """Returns the tensor layout for a model's name, or one vector for a number of elements."""
    models = {"resnet50": resnet50, "gpt2": gpt2}
    if name not in models:
        return Spans.of(int(float(name)))
    names, shapes = zip(*models[name](), strict=True)
    return Spans(names, shapes)


def measure(name: str, threads: int, repeats: int, seed: int) -> list[dict[str, Any]]:
    """Benchmarks every operation, and returns one record per operation.

    Args:
        name: a model's name or a number of elements; see `spans_of`.
        threads: the number of threads for torch and for the kernels.
        repeats: the number of timings per operation, of which the median is reported.
        seed: the seed for the input vectors.
    """
    before = torch.get_num_threads()
    torch.set_num_threads(threads)
    try:
        return list(_records(spans_of(name), threads, repeats, seed))
    finally:
        torch.set_num_threads(before)


def _records(spans: Spans, threads: int, repeats: int, seed: int) -> Iterator[dict[str, Any]]:
    u = torch.randn(spans.d, generator=torch.Generator().manual_seed(seed))
    y = torch.zeros_like(u)
    for case in _cases(u, spans, seed):
        case.run()
        ours, copies, made = [], [], None
        # Time a copy next to every run, so that both see the same load on a shared machine.
        for _ in range(repeats):
            _rest(threads, spans.d)
            copies.append(_timed(lambda: y.copy_(u))[0])
            _rest(threads, spans.d)
            seconds, made = _timed(case.run)
            ours.append(seconds)
        peer = None
        if case.torch is not None:
            rounds = min(repeats, TORCH_REPEATS)
            peer = statistics.median(_timed(case.torch)[0] for _ in range(rounds))
        yield {
            "op": case.op,
            "elements": spans.d,
            "threads": threads,
            "seconds": statistics.median(ours),
            "copy_seconds": statistics.median(copies),
            "torch_seconds": peer,
            "bytes": made,
            "entropy_bytes": case.entropy,
        }


def _rest(threads: int, d: int) -> None:
    """Waits until torch's threads sleep. After an operation they spin, which occupies a core."""
    until = time.perf_counter() + (REST if threads > 1 and d >= ALONE else 0.0)
    while time.perf_counter() < until:
        pass  # Busy-wait, since a core that has slept is slow at first.


def _timed(run: Callable[[], Any]) -> tuple[float, Any]:
    began = time.perf_counter()
    answer = run()
    return time.perf_counter() - began, answer


def choose_bytes(d: int, k: int) -> float:
    """Returns log2 C(d, k) in bytes: the entropy of choosing k of d indices.

    Example:
        >>> choose_bytes(256, 1)
        1.0
    """
    ways = math.lgamma(d + 1) - math.lgamma(k + 1) - math.lgamma(d - k + 1)
    return round(ways / math.log(2) / 8, 6)


def level_bytes(codes: Tensor) -> float:
    """Returns the total entropy of the codes in bytes, based on their empirical frequencies."""
    share = torch.bincount(codes).double() / max(1, len(codes))
    share = share[share > 0]
    return float(-(share * share.log2()).sum() * len(codes) / 8)


def _cases(u: Tensor, spans: Spans, seed: int) -> Iterator[Case]:
    yield from _quantizers(u)
    yield from _others(u)
    yield from _selections(u, spans)
    yield from _steps(u, spans, seed)


def _quantizers(u: Tensor) -> Iterator[Case]:
    table, d, one = kernels.active(), len(u), host.ints([0, len(u)])
    buckets = torch.cat([torch.arange(0, d, 512), host.ints([d])])
    for kind in ("l1", "l2", "max"):
        order = math.inf if kind == "max" else int(kind[1])
        yield Case(
            f"norm {kind}",
            lambda kind=kind: _none(table.norms(u, one, kind)),  # type: ignore[misc]
            lambda order=order: torch.linalg.vector_norm(u, order),  # type: ignore[misc]
        )
    for op, starts, kind in (
        ("QSGD 4-bit, l2", one, "l2"),
        ("QSGD 4-bit, max", one, "max"),
        ("QSGD 4-bit, max, buckets of 512", buckets, "max"),
    ):

        def quantize(starts: Tensor = starts, kind: str = kind) -> Tensor:
            return table.quantize(u, starts, table.norms(u, starts, kind), 7, KEY)

        codes = table.unpack(quantize(), d, 4)
        yield Case(
            op,
            lambda quantize=quantize: len(quantize()),  # type: ignore[misc]
            (lambda: torch_qsgd(u, 7)) if starts is one else None,
            level_bytes(codes),
        )
    packed = table.quantize(u, one, table.norms(u, one, "max"), 7, KEY)
    unit = table.norms(u, one, "max") / 7
    acc, steps = host.zeros(d), unit.double()
    yield Case(
        "unpack and accumulate, 4-bit",
        lambda: table.add_entries(
            acc, kernels.Entries(table.decode(packed, 4, one, -7 * steps, steps)), 1.0
        ),
        lambda: torch_unpack_add(acc, packed, float(unit), 7),
    )
    yield Case(
        "Sign: norm, quantize, pack",
        lambda: len(table.signs(u, one)[0]) + 4,
        lambda: torch_sign(u),
        d / 8,
    )


def _others(u: Tensor) -> Iterator[Case]:
    """Yields cases for the kernels from which the remaining compressors are built."""
    table, d, one = kernels.active(), len(u), host.ints([0, len(u)])
    blocks = torch.cat([torch.arange(0, d, 1024), host.ints([d])])
    low, high = table.extrema(u, blocks)
    step = (high - low) / 255
    yield Case("extrema, buckets of 1024", lambda: _none(table.extrema(u, blocks)))
    yield Case(
        "Levels, 255 steps, buckets of 1024",
        lambda: len(table.quantize_levels(u, blocks, low, step, 255, KEY)),
    )
    packed = table.quantize(u, blocks, table.norms(u, blocks, "max"), 7, KEY)
    units = (table.norms(u, blocks, "max") / 7).double()
    at = packed, 4, blocks, -7 * units, units
    codes = level_bytes(table.unpack(packed, d, 4))
    coded = table.encode_codes(packed, d, 4)
    yield Case("fit of 4-bit codes", lambda: _none(table.fit(u, *at)))
    yield Case("decode of 4-bit codes", lambda: _none(table.decode(*at)))
    yield Case(
        "entropy-code 4-bit codes", lambda: len(table.encode_codes(packed, d, 4)), entropy=codes
    )
    yield Case("decode the entropy code", lambda: _none(table.decode_codes(coded, d, 4, 14)))
    yield Case("two levels", lambda: len(table.two_levels(u, one)[0]))
    width = 1 << (d - 1).bit_length()
    turned = host.ints([0, width])
    yield Case("random rotation", lambda: _none(table.hadamard(u, one, turned, KEY, False)))
    k = host.ints([max(1, d // 100)])
    yield Case("rand-k, 1 %", lambda: _none(table.randk(one, k, KEY)))


def _selections(u: Tensor, spans: Spans) -> Iterator[Case]:
    table, d, one = kernels.active(), len(u), host.ints([0, len(u)])
    for share in (0.001, 0.01):
        k = round(share * d)
        yield Case(
            f"top-k, {100 * share:g} %",
            lambda k=k: _none(table.topk(u, one, host.ints([k]))),  # type: ignore[misc]
            lambda k=k: torch.topk(u.abs(), k),  # type: ignore[misc]
        )
    counts = spans.starts.diff().clamp(max=1000)
    yield Case(
        f"top-k, {len(counts)} tensors, k = min(d, 1000)",
        lambda: _none(table.topk(u, spans.starts, counts)),
        lambda: torch_topk_each(u, spans.starts, counts),
    )
    equal, k = torch.full_like(u, 0.3), round(0.01 * d)
    yield Case("top-k, 1 %, all equal", lambda: _none(table.topk(equal, one, host.ints([k]))))
    for share in (0.0001, 0.01, 0.1):
        k = max(1, round(share * d))
        counts = host.ints([k])
        index = table.randk(one, counts, KEY)
        coded = table.encode_index(index, counts, one, None)
        yield Case(
            f"encode {100 * share:g} % of the places",
            lambda index=index, counts=counts: len(table.encode_index(index, counts, one, None)),  # type: ignore[misc]
            entropy=choose_bytes(d, k),
        )
        yield Case(
            f"decode {100 * share:g} % of the places",
            lambda coded=coded, counts=counts: _none(table.decode_index(coded, counts, one, None)),  # type: ignore[misc]
        )


def _steps(u: Tensor, spans: Spans, seed: int) -> Iterator[Case]:
    C = TopK(density=0.01) >> QSGD(bits=4)
    noise = torch.randn(spans.d, generator=torch.Generator().manual_seed(seed + 1))
    anchor = host.empty(spans.d).copy_(noise)
    params = tuple(torch.split(noise - u, list(spans.sizes)))
    ctx = RoundContext(0, 1, 0, Key(seed), C, spans, 0)
    mine, peers = host.zeros(spans.d), torch.zeros_like(u)

    def step() -> int:
        pending = Pending(Difference(anchor, params), mine)
        frame, update = Codec(ctx, 1, sliced=False).message(pending)
        assert update is not None
        pending.keep_unsent(next(update.entries([0, spans.d])))
        return len(frame)

    counts = C.layout(spans).counts
    first = C.payload_of(C.keep(PendingUpdate(anchor, params), ctx.key, spans))
    assert isinstance(first.values, Codes)
    places = sum(
        choose_bytes(length, k) for length, k in zip(spans.sizes, counts.tolist(), strict=True)
    )
    yield Case(
        "whole step: TopK 1 % >> 4-bit, framed",
        step,
        lambda: torch_step(anchor, params, peers, spans.starts, counts, 7),
        places + level_bytes(first.values.codes),
    )


def _none(_: object) -> None:
    return None


def torch_qsgd(v: Tensor, levels: int) -> tuple[Tensor, Tensor]:
    """Quantizes `v` by its L2 norm, and returns (scale, packed 4-bit codes).

    Args:
        v: (n,) float32.
        levels: magnitude of the largest code.
    """
    scale = v.norm() / levels
    codes = ((v / scale + torch.rand_like(v)).floor_().clamp_(-levels, levels) + levels).byte()
    if len(codes) % 2:
        codes = torch.cat([codes, codes.new_zeros(1)])
    pairs = codes.view(2, -1)
    return scale, pairs[0] | pairs[1] << 4


def torch_unpack_add(total: Tensor, packed: Tensor, scale: float, levels: int) -> None:
    """Dequantizes packed 4-bit codes and adds the values to `total` in place."""
    codes = torch.cat([packed & 15, packed >> 4])[: len(total)]
    total += (codes.float() - levels) * scale


def torch_sign(v: Tensor) -> tuple[Tensor, Tensor]:
    """Returns (mean magnitude, packed signs) of v."""
    bits = torch.cat([v >= 0, torch.zeros(-len(v) % 8, dtype=torch.bool)]).byte().view(8, -1)
    packed = bits[0].clone()
    for row in range(1, 8):
        packed |= bits[row] << row
    return v.abs().mean(), packed


def torch_topk_each(v: Tensor, starts: Tensor, counts: Tensor) -> list[Tensor]:
    """Returns the indices of each group's top-k magnitudes, with one `torch.topk` per group."""
    groups = zip(pairwise(starts.tolist()), counts.tolist(), strict=True)
    return [torch.topk(v[low:high].abs(), k).indices for (low, high), k in groups]


def torch_step(
    anchor: Tensor,
    params: tuple[Tensor, ...],
    residual: Tensor,
    starts: Tensor,
    counts: Tensor,
    levels: int,
) -> int:
    """Compresses anchor - params + residual, keeps the unsent part, and returns the bytes sent.

    Args:
        anchor: the parameters after the last round, (d,) float32.
        params: the current parameters, with d elements in total.
        residual: (d,) float32, overwritten with the unsent part.
        starts: the boundaries of the T tensors, (T + 1,) int64.
        counts: the number of elements kept from each tensor, (T,) int64.
        levels: magnitude of the largest code.
    """
    u = anchor - torch.cat([p.reshape(-1) for p in params]) + residual
    sent = 0
    for (low, high), index in zip(
        pairwise(starts.tolist()), torch_topk_each(u, starts, counts), strict=True
    ):
        group = u[low:high]
        kept = group[index]
        scale, packed = torch_qsgd(kept, levels)
        sent += 4 * len(index) + len(packed) + 4
        codes = torch.cat([packed & 15, packed >> 4])[: len(kept)]
        group[index] -= (codes.float() - levels) * scale
    residual.copy_(u)
    return sent
