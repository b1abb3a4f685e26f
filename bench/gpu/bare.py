"""A bare exchange between two machines on a GPU, which shows what the link and the card allow.

It rounds to 4 bits, with a residual and a scale for 128 elements. Each bucket is then cut or padded
to its share of a given number of bytes, so judge the time, and not the loss. Embedding tables get
no share, since few of their rows have a gradient. It handles no fault, checks nothing, and does
not encrypt. The training thread only queues work, and two threads serve the socket.
"""

from __future__ import annotations

import os
import queue
import socket
import threading
import time
from collections.abc import Callable
from functools import partial

import torch
import triton
import triton.language as tl
from torch import Tensor, nn

from bench.gpu.models import IS_TINY

BUCKETS = 16
ROWS = tl.constexpr(16)
BLOCK = tl.constexpr(128)
WORDS = tl.constexpr(16)
"""The int32 words that hold a block's codes."""
MAX_BYTES_PER_ELEMENT = 2.25
CONNECT_SECONDS = 120


@triton.jit
def _encode(gradient, residual, codes, scales):
    block = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)[:, None]
    lane = tl.arange(0, BLOCK)[None, :]
    i = block * BLOCK + lane
    u = tl.load(gradient + i) + tl.load(residual + i).to(tl.float32)
    step = tl.max(tl.abs(u), 1, keep_dims=True) * (2 / 15)
    code = tl.minimum(tl.maximum(tl.floor(u / tl.maximum(step, 1e-30)) + 8, 0), 15)
    error = u - (code - 7.5) * step
    tl.store(residual + i, tl.where(tl.abs(error) < 1e30, error, 0).to(tl.bfloat16))
    words = tl.sum(tl.reshape(code.to(tl.int32) << lane % 8 * 4, [ROWS, WORDS, 8]), 2)
    tl.store(codes + block * WORDS + tl.arange(0, WORDS)[None, :], words)
    tl.store(scales + block, step.to(tl.int32, bitcast=True))


@triton.jit
def _decoded(codes, scales, block):
    words = tl.load(codes + block * WORDS + tl.arange(0, WORDS)[None, :])
    code = tl.reshape(words[:, :, None] >> tl.arange(0, 8)[None, None, :] * 4 & 15, [ROWS, BLOCK])
    return (code.to(tl.float32) - 7.5) * tl.load(scales + block).to(tl.float32, bitcast=True)


@triton.jit
def _average(gradient, own_codes, own_scales, other_codes, other_scales):
    block = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)[:, None]
    total = _decoded(own_codes, own_scales, block) + _decoded(other_codes, other_scales, block)
    tl.store(gradient + block * BLOCK + tl.arange(0, BLOCK)[None, :], total / 2)


class _Bucket:
    """Some tensors, with their buffers on the card and on the host.

    Args:
        params: the tensors.
        share: the bucket's part of the bytes of a step.
        max_bytes: the most bytes that all buckets send in a step.
    """

    def __init__(self, params: list[Tensor], share: float, max_bytes: float) -> None:
        self.params = params
        self.share = share
        self.arrived = 0
        sizes = [p.numel() for p in params]
        self._programs = triton.cdiv(sum(sizes), BLOCK.value * ROWS.value)
        blocks = self._programs * ROWS.value
        self._flat = torch.zeros(BLOCK.value * blocks, device="cuda")
        self._residual = torch.zeros_like(self._flat, dtype=torch.bfloat16)
        pieces = zip(self._flat[: sum(sizes)].split(sizes), params, strict=True)
        self.views = [piece.as_strided(p.shape, p.stride()) for piece, p in pieces]
        sections = [blocks * WORDS.value, blocks]
        words = max(sum(sections), int(share * max_bytes / 4) + 1)
        self.own, self.other = torch.zeros(2, words + -words % 4, dtype=torch.int32, device="cuda")
        self._own_sections = self.own[: sum(sections)].split(sections)
        self._other_sections = self.other[: sum(sections)].split(sections)
        self.leaving, self.arriving = torch.empty(2, words, dtype=torch.int32, pin_memory=True)
        self.encoded, self.on_host, self.on_card, self.applied = (
            torch.cuda.Event() for _ in range(4)
        )

    def words(self, step_bytes: int) -> int:
        return max(1, int(self.share * step_bytes / 4))

    def encode(self) -> None:
        torch._foreach_copy_(self.views, [p.grad for p in self.params])
        if not IS_TINY:  # The mock of CUDA runs no kernel of a script.
            _encode[(self._programs,)](self._flat, self._residual, *self._own_sections)

    def average(self) -> None:
        if not IS_TINY:
            _average[(self._programs,)](self._flat, *self._own_sections, *self._other_sections)
        for p, view in zip(self.params, self.views, strict=True):
            p.grad = view


def _new_buckets(model: nn.Module) -> list[_Bucket]:
    params = [p for p in model.parameters() if p.requires_grad][::-1]
    entries = sum(p.numel() for p in params)
    groups: list[list[Tensor]] = [[]]
    for p in params:
        if groups[-1] and sum(q.numel() for q in [*groups[-1], p]) > 1.2 * entries / BUCKETS:
            groups.append([])
        groups[-1].append(p)
    tables = {each.weight for each in model.modules() if isinstance(each, nn.Embedding)}
    tables -= {each.weight for each in model.modules() if isinstance(each, nn.Linear)}
    sizes = [sum(p.numel() for p in group if p not in tables) for group in groups]
    return [
        _Bucket(group, size / sum(sizes), MAX_BYTES_PER_ELEMENT * entries)
        for group, size in zip(groups, sizes, strict=True)
    ]


def _connect() -> socket.socket:
    address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    if os.environ["RANK"] == "0":
        with socket.create_server(address) as server:
            return server.accept()[0]
    for _ in range(10 * CONNECT_SECONDS):
        try:
            return socket.create_connection(address)
        except ConnectionRefusedError:
            time.sleep(0.1)
    raise TimeoutError(f"nobody has listened at {address} for {CONNECT_SECONDS} s")


class BareExchange:
    """Averages a model's gradients with the other process in each backward pass."""

    def __init__(self, model: nn.Module, step_bytes: Callable[[], int]) -> None:
        self._step_bytes = step_bytes
        self._buckets = _new_buckets(model)
        self._sent = 0
        for bucket in self._buckets:
            for p in bucket.params:
                p.register_post_accumulate_grad_hook(partial(self._on_gradient, bucket))
        self._downloads = torch.cuda.Stream()
        self._uploads = torch.cuda.Stream()
        self._leaving, self._expected, self._arrived = (queue.SimpleQueue() for _ in range(3))
        self._link = _connect()
        self._link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for target in self._send, self._receive:
            threading.Thread(target=target, daemon=True).start()

    def _on_gradient(self, bucket: _Bucket, _: Tensor) -> None:
        bucket.arrived += 1
        for ready in self._buckets[self._sent :]:
            if ready.arrived < len(ready.params):
                return
            words = ready.words(self._step_bytes())
            ready.encode()
            ready.encoded.record()
            self._downloads.wait_event(ready.encoded)
            with torch.cuda.stream(self._downloads):
                ready.leaving[:words].copy_(ready.own[:words], non_blocking=True)
                ready.on_host.record()
            self._leaving.put((ready, words))
            self._expected.put((ready, words))
            self._sent += 1
        torch.autograd.Variable._execution_engine.queue_callback(self._finish)

    def _send(self) -> None:
        while True:
            bucket, words = self._leaving.get()
            bucket.on_host.synchronize()
            self._link.sendall(bucket.leaving[:words].numpy().data.cast("B"))

    def _receive(self) -> None:
        while True:
            bucket, words = self._expected.get()
            bucket.on_card.synchronize()
            rest = bucket.arriving[:words].numpy().data.cast("B")
            while len(rest):
                if not (count := self._link.recv_into(rest, len(rest), socket.MSG_WAITALL)):
                    return
                rest = rest[count:]
            self._arrived.put((bucket, words))

    def _finish(self) -> None:
        for _ in self._buckets:
            bucket, words = self._arrived.get()
            with torch.cuda.stream(self._uploads):
                self._uploads.wait_event(bucket.applied)
                bucket.other[:words].copy_(bucket.arriving[:words], non_blocking=True)
                bucket.on_card.record()
            torch.cuda.current_stream().wait_event(bucket.on_card)
            bucket.average()
            bucket.applied.record()
            bucket.arrived = 0
        self._sent = 0
