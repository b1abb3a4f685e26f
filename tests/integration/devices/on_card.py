"""Synchronous steps and steps of the DDP hook, in which the first member is on the impostor."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from tests.local_steps.runtime.impostor import (
    CUDA,
    Far,
    impostor,
    near,
    used,
    with_streams,
    without_kernels,
)
from tests.local_steps.runtime.streams import Card
from tests.sync.in_memory import Exchange
from thinwire.base.device_number import DeviceNumber
from thinwire.sync.gradients import collectives, hook, machines
from thinwire.sync.gradients.widths import DENSE_STEPS
from thinwire.sync.reducer.mean import GradientMean
from thinwire.sync.reducer.reduction import Contribution

SHAPES = ((2176, 16), (96, 128), (96, 128), (128, 70), (70,))
"""An embedding, a stack of two matrices, one whose last block is not full, and a vector."""


@contextmanager
def card_with(kernels: str) -> Iterator[Card]:
    """Puts a card with streams in place. `kernels` is "triton" or "plain torch"."""
    device = impostor(interpreted=False) if kernels == "triton" else without_kernels(CUDA)
    with device, with_streams() as card:
        yield card


def new_model(is_far: bool) -> nn.Module:
    model = nn.ModuleList([nn.Embedding(1, 1), *(nn.Module() for _ in SHAPES[1:])])
    for layer, shape in zip(model, SHAPES, strict=True):
        layer.weight = nn.Parameter(put(torch.zeros(shape), is_far))
    return model


def put(tensor: torch.Tensor, is_far: bool) -> torch.Tensor:
    return Far(tensor) if is_far else tensor


def new_gradient(shape: tuple[int, ...], *seeds: int) -> torch.Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(hash(seeds) % 2**31))


def new_means(members: int) -> list[GradientMean]:
    models = [new_model(is_far=member == 0) for member in range(members)]
    return [GradientMean([*m.parameters()], least=1, most=40_000, modules=[m]) for m in models]


def synchronous_step(
    card: Card, means: list[GradientMean], bits: float, step: int, is_abandoned: bool = False
) -> list[torch.Tensor]:
    """Sends each bucket during a backward pass that the card lags, and returns all gradients."""
    owners = range(len(means)) if len(means) > 2 else ()
    exchange = Exchange(means, bits, owners, pause=card.reach_next_event)
    factors = [DeviceNumber(Far(torch.ones(1))), *[1.0] * (len(means) - 1)]
    for bucket, tensors in reversed([*enumerate(means[0].buckets)]):
        for member, mean in enumerate(means):
            for index in tensors:
                gradient = new_gradient(SHAPES[index], step, member, index)
                mean.params[index].grad = put(gradient, is_far=member == 0)
        card.reach_next_event()
        for reduction, factor in zip(exchange.reductions, factors, strict=True):
            reduction.send_bucket(bucket, Contribution(factor))
            reduction.advance()
    if is_abandoned:
        for reduction in exchange.reductions:
            reduction.drain_device()
        exchange = Exchange(means, bits, owners, pause=card.reach_next_event)
    exchange.run()
    for p in means[0].params:
        p.grad.mul_(1.0)  # The script's optimizer follows on its own stream.
    return [torch.cat([near(p.grad).ravel() for p in mean.params]) for mean in means]


class Group:
    """A process group of threads. As with NCCL, its collectives run on a stream of their own."""

    def __init__(self, job: Job, ranks: list[int]) -> None:
        self.ranks = ranks
        self.stream = job.card.Stream(CUDA, priority=0)
        self._job = job
        self._barrier = threading.Barrier(len(ranks), timeout=60)
        self._posted: dict[int, object] = {}

    def size(self) -> int:
        return len(self.ranks)

    def run(self, output: torch.Tensor, data: torch.Tensor, combine, sizes=None) -> SimpleNamespace:
        """Writes `combine` of all ranks' (data, sizes) into `output`, and returns the work."""
        self._posted[self._job.thread.rank] = near(data).clone(), sizes
        self._barrier.wait()
        near(output).copy_(combine([self._posted[rank] for rank in self.ranks]))
        self._barrier.wait()
        if not isinstance(output, Far):
            return SimpleNamespace(wait=lambda: None)
        card = self._job.card
        self.stream.wait_stream(card.current_stream())
        others = (group.stream for group in self._job.groups.values() if group is not self)
        if not all(self.stream.follows(other, other.clock[other]) for other in others):
            card.races.append("two groups at once")
        done = card.Event(enable_timing=False)
        with card.stream(self.stream):
            used("a collective", data, output)
            done.record(self.stream)
        # The work holds its tensors until it is waited for.
        return SimpleNamespace(wait=lambda: card.current_stream().wait_event(done), held=data)


class Job:
    """Stands for `torch.distributed`, with a thread for each rank. `places` are their machines."""

    ProcessGroup = Group

    def __init__(self, card: Card, places: tuple[int, ...]) -> None:
        self.card = card
        self.places = places
        self.thread = threading.local()
        self.groups = {"world": Group(self, [*range(len(places))])}
        self.group = SimpleNamespace(WORLD=self.groups["world"])

    def make_group(self, ranks: list[int], name: str, like: Group) -> Group:
        return self.groups.setdefault(name, Group(self, ranks))

    def get_rank(self, group: Group) -> int:
        return group.ranks.index(self.thread.rank)

    def get_global_rank(self, group: Group, rank: int) -> int:
        return group.ranks[rank]

    def get_world_size(self, group: None) -> int:
        return len(self.places)

    def get_backend(self, group: Group) -> str:
        return "nccl"

    def all_gather(self, outputs: list[torch.Tensor], data: torch.Tensor, group: Group) -> None:
        for rank, output in enumerate(outputs):
            group.run(output, data, lambda posted, rank=rank: posted[rank][0]).wait()

    def reduce(self, data: torch.Tensor, first: int, group: Group, async_op: bool):
        return group.run(data, data, lambda posted: sum(each for each, _ in posted))

    def all_reduce(self, data: torch.Tensor, group: None) -> None:
        self.reduce(data, 0, self.group.WORLD, async_op=True).wait()

    def broadcast(self, data: torch.Tensor, first: int, group: Group) -> None:
        group.run(data, data, lambda posted: posted[0][0]).wait()

    def all_to_all_single(self, output, data, received, sent, group: Group, async_op: bool):
        def combine(posted) -> torch.Tensor:
            return torch.cat([each.split(sizes)[self.get_rank(group)] for each, sizes in posted])

        return group.run(output, data, combine, sent)


def hook_steps(card: Card, places: tuple[int, ...], bits: float) -> list[torch.Tensor]:
    """Takes two steps of the hook at this width, and returns each rank's last gradients."""
    job = Job(card, places)
    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(len(places)) as pool:
        for module in (hook, machines, collectives):
            patch.setattr(module, "dist", job)
        patch.setattr(machines, "make_group", job.make_group)
        patch.setattr(machines, "_GROUPS", PerThread())
        patch.setattr(hook, "machine_id", lambda: places[job.thread.rank])
        patch.setattr(hook, "Future", lambda devices: torch.futures.Future())
        others = [pool.submit(_train, job, rank, bits) for rank in range(1, len(places))]
        try:
            return [_train(job, 0, bits), *(each.result() for each in others)]
        finally:
            for group in job.groups.values():
                group._barrier.abort()


class PerThread(threading.local):
    """A dictionary for each rank."""

    def __contains__(self, key: object) -> bool:
        return id(key) in vars(self)

    def __getitem__(self, key: object) -> object:
        return vars(self)[id(key)]

    def __setitem__(self, key: object, value: object) -> None:
        vars(self)[id(key)] = value


def _train(job: Job, rank: int, bits: float) -> torch.Tensor:
    job.thread.rank = rank
    model = new_model(is_far=rank == 0)
    model.find_unused_parameters = True
    params = [*model.parameters()][::-1]
    state = hook.GradientHookState(model, bits=bits)
    state._steps = DENSE_STEPS
    layout = [params[:2], params[2:4], params[4:]]
    buffers = [put(torch.zeros(sum(p.numel() for p in each)), rank == 0) for each in layout]
    for step in range(2):
        for index, (tensors, buffer) in enumerate(zip(layout, buffers, strict=True)):
            buffer.copy_(put(new_gradient(buffer.shape, step, rank, index), rank == 0))
            hook.gradient_hook(state, _ddp_bucket(index, tensors, buffer, index == len(layout) - 1))
        for buffer in buffers:
            buffer.mul_(1.0)  # The script's optimizer follows on its own stream.
    return torch.cat([near(buffer) for buffer in buffers])


def _ddp_bucket(index: int, params: list, buffer: torch.Tensor, is_last: bool) -> SimpleNamespace:
    parts = buffer.split([p.numel() for p in params])
    return SimpleNamespace(
        index=lambda: index,
        parameters=lambda: params,
        buffer=lambda: buffer,
        gradients=lambda: [part.view(p.shape) for part, p in zip(parts, params, strict=True)],
        is_last=lambda: is_last,
    )
