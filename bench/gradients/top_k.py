"""The first paper's operator as a DDP hook: the largest entries in two bits, with error feedback.

It has the advantages of thinwire's own hook: entries count relative to their recent size, and the
first steps send all of them.
"""

# No `from __future__ import annotations`: DDP compares a hook's annotations with the classes.

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

import thinwire as tw
from thinwire.algorithm.serialization.body import pack, reader_of, unpack
from thinwire.base.flat import Spans
from thinwire.sync.gradients.widths import DENSE_STEPS


class TopKState:
    """The residual and the mean square of each parameter. It serves a model with one bucket."""

    def __init__(self, density: float) -> None:
        self.density = density
        self.steps = 0
        self.residuals: dict[Tensor, Tensor] = {}
        self.squares: dict[Tensor, Tensor] = {}


def top_k_hook(state: TopKState, bucket: dist.GradBucket) -> Future[Tensor]:
    params = bucket.parameters()
    residuals = [state.residuals.setdefault(p, torch.zeros(p.numel())) for p in params]
    squares = [state.squares.setdefault(p, torch.zeros(p.numel())) for p in params]
    scales = torch.cat([(each / (each.mean() + 1e-36) + 0.01).sqrt() for each in squares])
    u = bucket.buffer() + torch.cat(residuals)
    compressor = tw.TopK(density=state.density if state.steps >= DENSE_STEPS else 1.0)
    compressor >>= tw.TwoLevel()
    spans = Spans.of_tensors([(str(index), p) for index, p in enumerate(params)])
    key = tw.Key(0)
    bodies: list[bytes] = [b""] * dist.get_world_size()
    dist.all_gather_object(bodies, pack(compressor.compress(u / scales, key, spans), compressor))
    readers = (reader_of(body, "a gradient", u.device) for body in bodies)
    sent = [compressor.decompress(unpack(r, compressor, spans, key)) * scales for r in readers]
    mean = torch.stack(sent).mean(0)
    state.steps += 1
    errors = (u - sent[dist.get_rank()]).split(spans.sizes)
    for p, error, part in zip(params, errors, mean.split(spans.sizes), strict=True):
        state.residuals[p] = error
        state.squares[p].lerp_(part.square(), max(0.01, 1 / state.steps))
    result: Future[Tensor] = Future()
    result.set_result(mean)
    return result
