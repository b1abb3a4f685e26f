"""Makes a fast GPU as slow as a consumer's, so that two machines can share it.

Two processes take turns on a card, so they could never gain. A model's blocks therefore queue a
sleep on their stream, in proportion to their rows. It holds back the stream as a kernel would, but
leaves the card to the other machine. Queues, events, copies and thinwire's kernels are all real.
"""

from __future__ import annotations

import ctypes
import time
from functools import cache

import torch
from torch import Tensor

from bench.gpu.models import IS_TINY, Job

FORWARD_SHARE = 1 / 3


class Rows:
    """Counts the samples for which the first block has been called in training."""

    count = 0


@cache
def _library(name: str) -> ctypes.CDLL:
    return ctypes.CDLL(name)


def _queue_sleep(seconds: float) -> None:
    if IS_TINY:
        time.sleep(seconds)
        return
    stream = ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)
    microseconds = ctypes.c_void_p(int(seconds * 1e6))
    sleep = _library("libc.so.6").usleep
    if error := _library("libcuda.so.1").cuLaunchHostFunc(stream, sleep, microseconds):
        raise RuntimeError(f"cuLaunchHostFunc has failed with the error {error}")


class _Sleep(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x: Tensor, seconds: float) -> Tensor:
        ctx.seconds = seconds
        _queue_sleep(FORWARD_SHARE * seconds)
        return x.view_as(x)

    @staticmethod
    def backward(ctx, gradient: Tensor) -> tuple[Tensor, None]:
        _queue_sleep((1 - FORWARD_SHARE) * ctx.seconds)
        return gradient, None


@torch.compiler.disable
def _count(x: Tensor) -> None:
    Rows.count += len(x)


def watch_blocks(job: Job, is_paced: bool) -> None:
    """Lets a job's blocks count their rows and, if `is_paced`, sleep for `job.seconds` a batch."""
    blocks = [each for each in job.model.modules() if type(each).__name__ == job.block]
    row_seconds = job.seconds / job.batch / len(blocks)

    class Watched(type(blocks[0])):
        def forward(self, x, *arguments, **options):
            if self.is_first and self.training:
                _count(x)
            if is_paced and self.training:
                x = _Sleep.apply(x, row_seconds * len(x))
            return super().forward(x, *arguments, **options)

    for block in blocks:
        block.__class__ = Watched
        block.is_first = block is blocks[0]
