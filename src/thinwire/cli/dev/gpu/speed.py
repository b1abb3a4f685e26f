"""Compares a device's kernels with a copy on the device and with plain torch, in one run.

Speed is given as a share of the bandwidth that a copy reaches: the bytes that an operation has to
read and write at least, over the time it takes, with everything that it copies to the host.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress import QSGD, TopK
from thinwire.algorithm.serialization.body import pack
from thinwire.base import host
from thinwire.base.flat import Spans
from thinwire.base.rng import Key
from thinwire.cli.dev.gpu.parts import RESNET50, Args, Emit, on
from thinwire.kernels import Kernels
from thinwire.kernels.selfcheck import KEY

GPT2 = 124_439_808
WHOLE = TopK(density=0.01, scope="global") >> QSGD(bits=4, scope="tensor")
COPIED = 8
"""Bytes that a copy moves for each entry."""


@dataclass(frozen=True)
class Case:
    """One operation.

    Args:
        name: its name in the table.
        ready: takes the kernels and the vector, and returns the function to time.
        moves: bytes that it has to read and write for each entry.
        goal: the share of a copy's bandwidth that it should reach; None for no goal.
        torch: the same work in plain torch.
        blocks: takes `bitsandbytes.functional` and the vector, and returns its function for this.
    """

    name: str
    ready: Callable[[Kernels, Tensor], Callable[[], Any]]
    moves: float
    goal: float | None = None
    torch: Callable[[Tensor], Any] | None = None
    blocks: Callable[[Any, Tensor], Callable[[], Any]] | None = None


def _quantize(table: Kernels, v: Tensor) -> Callable[[], Any]:
    starts = host.ints([0, len(v)])
    largest = table.norms(v, starts, "max")
    return lambda: table.quantize(v, starts, largest, 7, KEY)


def _quantize_torch(v: Tensor) -> Tensor:
    z = v * (7 / v.abs().max())
    return (z + torch.rand_like(z)).floor_().clamp_(-7, 7).to(torch.int8)


BLOCKS: dict[str, Any] = {"blocksize": 4096, "quant_type": "nf4"}


def _quantize_blocks(functional: Any, v: Tensor) -> Callable[[], Any]:
    return partial(functional.quantize_4bit, v, **BLOCKS)


def _decode_blocks(functional: Any, v: Tensor) -> Callable[[], Any]:
    return partial(functional.dequantize_4bit, *functional.quantize_4bit(v, **BLOCKS))


def _decode(table: Kernels, v: Tensor) -> Callable[[], Any]:
    packed = torch.full((kernels.packed_bytes(len(v), 4),), 0x5A, dtype=torch.uint8)
    there = packed.to(v.device)
    steps = torch.tensor([-7.0]).double(), torch.tensor([1.0]).double()
    at = host.ints([0, len(v)])
    return lambda: table.decode(there, 4, at, *steps)


def _select(table: Kernels, v: Tensor) -> Callable[[], Any]:
    starts, counts = host.ints([0, len(v)]), host.ints([round(0.01 * len(v))])
    return lambda: table.topk(v, starts, counts)


def _in_chunks(table: Kernels, v: Tensor) -> Callable[[], Any]:
    starts = torch.arange(0, len(v) // 4096 * 4096 + 1, 4096)
    counts = torch.full((len(starts) - 1,), 64)
    cut = v[: int(starts[-1])]
    return lambda: table.topk(cut, starts, counts)


def _write(table: Kernels, v: Tensor) -> Callable[[], Any]:
    starts, counts = host.ints([0, len(v)]), host.ints([round(0.01 * len(v))])
    index = table.topk(v, starts, counts)
    return lambda: table.encode_index(index, counts, starts, None)


def _read(table: Kernels, v: Tensor) -> Callable[[], Any]:
    starts, counts = host.ints([0, len(v)]), host.ints([round(0.01 * len(v))])
    section = table.encode_index(table.topk(v, starts, counts), counts, starts, None)
    return lambda: table.decode_index(section, counts, starts, None)


def _draw(table: Kernels, v: Tensor) -> Callable[[], Any]:
    starts, counts = host.ints([0, len(v)]), host.ints([round(0.01 * len(v))])
    return lambda: table.randk(starts, counts, KEY)


def _rotate(table: Kernels, v: Tensor) -> Callable[[], Any]:
    starts = torch.arange(0, len(v) // 1024 * 1024 + 1, 1024)
    cut = v[: int(starts[-1])]
    return lambda: table.hadamard(cut, starts, starts, KEY, False)


def _mask(table: Kernels, v: Tensor) -> Callable[[], Any]:
    starts, counts, u = host.ints([0, len(v)]), host.ints([len(v) // 2]), torch.empty_like(v)
    return lambda: table.keep_largest(u.copy_(v), starts, counts)


def _fit(table: Kernels, v: Tensor) -> Callable[[], Any]:
    starts = host.ints([0, len(v)])
    return lambda: table.two_levels(v, starts)


def _look_up(table: Kernels, v: Tensor) -> Callable[[], Any]:
    packed = torch.full((kernels.packed_bytes(len(v), 2),), 0x1B, dtype=torch.uint8).to(v.device)
    starts, books = host.ints([0, len(v)]), torch.tensor([[-1.0, -2.0, 1.0, 2.0]])
    return lambda: table.look_up(packed, 2, starts, books)


def _message(table: Kernels, v: Tensor) -> Callable[[], Any]:
    """A message's whole work: compress, copy to the host and encode, subtract from v."""

    def once() -> None:
        u, spans = v.clone(), Spans.of(len(v))
        payload = WHOLE.compress(u, Key(0), spans)
        pack(payload, WHOLE)
        WHOLE.remove(u, payload)

    return once


CASES = (
    Case("quantize and pack, 4 bits", _quantize, 4.5, 0.8, _quantize_torch, _quantize_blocks),
    Case("decode, 4 bits", _decode, 4.5, 0.8, blocks=_decode_blocks),
    Case("top-k 1 %", _select, 4, 0.5, lambda v: v.abs().topk(round(0.01 * len(v)), sorted=False)),
    Case("top-k 64 of each 4096", _in_chunks, 4, 0.5,
         lambda v: v[: len(v) // 4096 * 4096].view(-1, 4096).abs().topk(64, sorted=False)),
    Case("copy, and keep the largest half by a mask", _mask, 14.125),
    Case("fit two levels and pack, 2 bits", _fit, 4.25),
    Case("look up codes, 2 bits", _look_up, 4.25, 0.8),
    Case("random-k 1 %", _draw, 0.08),
    Case("write the places of 1 %", _write, 0.09),
    Case("read the places of 1 %", _read, 0.09),
    Case("rotate in buckets of 1024", _rotate, 8),
    Case("TopK 1 % >> 4 bits, all of a message", _message, 16),
)  # fmt: skip


def speed(rank: int, N: int, args: Args, emit: Emit) -> None:
    """Times every case, and compares it with bitsandbytes if that is installed.

    A missed goal is reported, but is no failure.
    """
    functional = None
    if find_spec("bitsandbytes") is not None:
        functional = import_module("bitsandbytes.functional")
    with on(args) as device:
        table = kernels._table("gpu", device)
        for n in (5000,) if args["small"] else (RESNET50, GPT2):
            v = torch.randn(n, generator=torch.Generator().manual_seed(n)).to(device)
            y = torch.empty_like(v)
            copy = _least(partial(y.copy_, v), device)
            for case in CASES:
                seconds = _least(case.ready(table, v), device)
                share = case.moves / COPIED * copy / seconds
                others: dict[str, Callable[[], Any]] = {}
                if case.torch is not None:
                    others["torch_takes"] = partial(case.torch, v)
                if case.blocks is not None and functional is not None:
                    others["bitsandbytes_takes"] = case.blocks(functional, v)
                beside = {
                    name: f"{_least(other, device) / seconds:.1f}x"
                    for name, other in others.items()
                }
                emit(
                    "row", operation=case.name, entries=n, ms=round(1e3 * seconds, 3),
                    of_a_copys_bandwidth=f"{share:.0%}",
                    goal="" if case.goal is None else f"{case.goal:.0%}",
                    held="" if case.goal is None else "held" if share >= case.goal else "MISSED",
                    **beside, ok=True,
                )  # fmt: skip


def _least(work: Callable[[], Any], device: torch.device, repeats: int = 10) -> float:
    def once() -> float:
        began = time.perf_counter()
        work()
        if device.type == "cuda":
            torch.cuda.synchronize(device)
        return time.perf_counter() - began

    once()
    return min(once() for _ in range(repeats if device.type == "cuda" else 1))
