"""A communication hook for torch's DDP that sends gradients in few bits, with error feedback.

A bucket passes through up to three stages, and advances by one stage with each later bucket:

    1. the ranks of a machine sum their uncompressed gradients on the machine's first rank
    2. the first ranks encode that sum, and send it
    3. with three or more machines, each sums its shard, and sends the sum; see collectives.py

So all stages run during the backward pass, and on a GPU in a stream of their own. The means are
applied after the last bucket, since an overflow in any bucket must leave all state as it was.

Cost: with N machines, each link carries 2 (N - 1) / N compressed gradients in each direction.
Memory: 2 bytes for each parameter on a machine's first rank. A step adds two *bodies* (encoded
gradients), or four with three or more machines. The gradients stay in DDP's buckets.
"""

# No `from __future__ import annotations`: DDP compares a hook's annotations with the classes.

import math
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import GradBucket  # type: ignore[attr-defined]
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from thinwire.base import host
from thinwire.base.graphs import Workspace
from thinwire.base.private_apis.torch import (
    ignored_by_ddp,
    is_capturing,
    is_compiled_whole,
    never_compiled,
    norm_each,
)
from thinwire.base.streams import SideStream
from thinwire.errors import ConfigError
from thinwire.kernels.gradient_tiles import Factor, MeanScaling
from thinwire.sync.gradients.bucket import RESIDUAL_DTYPE, Bucket, new_residuals
from thinwire.sync.gradients.collectives import BucketReduction, ShardReduction
from thinwire.sync.gradients.hook_buckets import SenderBucket
from thinwire.sync.gradients.hook_state import StoredState
from thinwire.sync.gradients.layout import Budget, shapes_of
from thinwire.sync.gradients.machines import RankGroups, machine_id, rank_groups
from thinwire.sync.gradients.partition import MAX_BUCKET, partition
from thinwire.sync.gradients.scales import needs_unbiased_scale
from thinwire.sync.gradients.spikes import SpikeGuard
from thinwire.sync.gradients.widths import WIDTHS, checked_width, is_low_rank, width_of_step

PROTOCOL = 4
"""Ranks train together only if this number is equal. Raise it if bodies or collectives change."""
_HAS_NO_BUCKETS = (
    'with optimize_ddp="python_reducer", DDP has no gradient buckets; leave that setting of '
    "torch.compile at its default"
)


class _Bucket(NamedTuple):
    """The hook's persistent state for one of DDP's buckets.

    Args:
        names: the names of the bucket's parameters, in DDP's order.
        parts: the buckets in which they are encoded; none on a rank that does not send.
    """

    names: list[str]
    parts: list[SenderBucket]


@dataclass
class _SentBucket:
    """One of DDP's buckets that is being reduced in the current step.

    Args:
        parts: see `_Bucket`.
        buffer, gradients: DDP's buffer, and the views of it.
        result: the future that DDP waits for.
        factor: turns the buffer into the unscaled sum of this machine's gradients.
        reductions: one for each part, once the bucket is encoded.
        norms: the norm of each gradient, if unused parameters must be found.
    """

    parts: list[SenderBucket]
    buffer: Tensor
    gradients: list[Tensor]
    result: Future[Tensor]
    factor: Factor = 1.0
    reductions: list[BucketReduction] = field(default_factory=list)
    norms: Tensor | None = None


class _RankInfo(NamedTuple):
    """The information that the ranks exchange before their first step.

    Args:
        width: the index of the rank's bits in `WIDTHS`.
        steps, tensors: the number of steps and of residuals in the rank's loaded state.
        protocol: the rank's `PROTOCOL`.
        machine: the rank's `machine_id`.
        token: a random number; that of rank 0 names new process groups.
    """

    width: int
    steps: int
    tensors: int
    protocol: int
    machine: int
    token: int


class GradientHookState:
    """The settings of `gradient_hook`, and this rank's residual.

    Args:
        model: the `DistributedDataParallel` model, or the module that it wraps.
        process_group: DDP's process group. Defaults to the group of `model` if it has one, and
            otherwise to the default group.
        bits: the bits for each element of a gradient, the same on all ranks: 16, 8, 4, 3 or 2,
            or 1, 0.5 or 0.25 to send matrices as low-rank factors.
        scaler: the `torch.amp.GradScaler` that scales the loss, if there is one. The residual is
            kept without that scale, so it stays right when the scale changes.
        optimizer: the optimizer of the model. With Adam or one of its variants, the hook then
            rounds in a way that costs less loss at 4 bits or fewer. Otherwise it rounds as SGD
            needs.

    Raises:
        ConfigError: an argument is wrong, or the hook does not support this model.
    """

    def __init__(
        self,
        model: nn.Module,
        process_group: dist.ProcessGroup | None = None,
        bits: float = 4,
        scaler: torch.amp.GradScaler | None = None,
        optimizer: torch.optim.Optimizer | None = None,
    ) -> None:
        self._bits = checked_width("GradientHookState: bits", bits)
        _check_arguments(model, process_group, scaler, optimizer)
        self._is_unbiased = needs_unbiased_scale([optimizer])
        self._may_have_unused = bool(getattr(model, "find_unused_parameters", False))
        if isinstance(model, DistributedDataParallel):
            process_group = model.process_group
            model = model.module
        self._group = process_group
        self._scaler = scaler
        self._params = dict(model.named_parameters())
        self._names = {id(param): name for name, param in self._params.items()}
        self._numbers = {name: number for number, name in enumerate(self._params)}
        # Keyed by name, since DDP assigns the parameters to new buckets after the first step.
        self._residuals: dict[str, Tensor] = {}
        self._buckets: dict[int, _Bucket] = {}
        shapes = shapes_of(self._params.values(), [model])
        self._shapes = dict(zip(self._params, shapes, strict=True))
        ignored = ignored_by_ddp(model)
        trained = (name for name, param in self._params.items() if param.requires_grad)
        self._reduced = [name for name in trained if name not in ignored]
        # Only the low-rank widths, of 1 bit or less, use the budget.
        self._budget = Budget.of([self._shapes[name] for name in self._reduced], min(1, self._bits))
        self._steps = 0
        self._spikes = SpikeGuard()
        # These four attributes are set in the first step.
        self._takes_turns = False  # Whether each collective must end before the next begins.
        self._groups = RankGroups(None, None)
        self._side = SideStream(host.CPU)
        self._workspace = Workspace(host.CPU)
        # The state of the current step.
        self._sent: list[_SentBucket] = []
        self._stages: list[Iterator[None]] = []
        self._owner_loads: dict[int, int] = {}  # By rank: the blocks that it sums at low rank.
        self._loss_scale: Tensor | None = None

    def state_dict(self) -> dict[str, Any]:
        """Returns a copy of this rank's state on the CPU, which loads with `weights_only=True`."""
        return StoredState(self._steps, self._residuals).to_dict(dist.get_rank(self._group))

    def load_state_dict(self, state: Mapping[str, Any], residual: bool = True) -> None:
        """Loads a state that `state_dict` has returned. All ranks must load the same step.

        Args:
            state: the state that this rank has saved or, with `residual=False`, any rank's state.
            residual: False begins with a residual of zeros. Use it if only one rank has saved, or
                if the number of ranks has changed.

        Raises:
            ConfigError: the state is from another rank or model, or damaged; nothing has changed.
        """
        rank = dist.get_rank(self._group) if residual else None
        self._steps, self._residuals = StoredState.from_dict(state, self._params, rank)
        self._buckets.clear()

    @never_compiled
    def _send(self, ddp_bucket: GradBucket) -> Future[Tensor]:
        """Starts to reduce a bucket. DDP calls this for each bucket of a step, in index order.

        The call for the last bucket completes the futures of all buckets.
        """
        buffer = ddp_bucket.buffer()
        if ddp_bucket.index() == 0:
            self._begin_step(buffer.device)
        bucket = self._bucket_for(ddp_bucket)
        # With its device, a future makes DDP's stream wait for the stream that completes it.
        result: Future[Tensor] = Future(devices=None if buffer.is_cpu else [buffer.device])
        self._sent.append(sent := _SentBucket(bucket.parts, buffer, ddp_bucket.gradients(), result))
        self._stages.append(self._run_stages(sent))
        self._side.follow()
        with self._side():
            # Advance here, not on message arrival: all ranks must order their collectives alike.
            self._advance_buckets()
            if ddp_bucket.is_last():
                self._average()
        if ddp_bucket.is_last():
            self._finish_step()
        return result

    def _begin_step(self, device: torch.device) -> None:
        if is_capturing():  # A replay would read the kernels' addresses from freed host memory.
            raise ConfigError(
                "gradient_hook: a CUDA graph cannot capture the hook; capture only the model "
                "inside DDP, with torch.cuda.make_graphed_callables"
            )
        self._side.join()
        self._sent = []  # A failed backward pass may have left buckets behind.
        self._stages = []
        if not self._buckets:
            self._group_ranks(device)
        if self._groups.senders is not None:
            self._owner_loads = dict.fromkeys(range(self._groups.senders.size()), 0)
        if self._scaler is not None and self._scaler.is_enabled():
            # Unlike `get_scale`, this does not wait for the device.
            self._loss_scale = self._scaler.scale(torch.ones(1, dtype=torch.float32, device=device))

    def _advance_buckets(self) -> None:
        """Runs the next stage of each bucket. The newest goes first, since it need not wait."""
        # A generator that has ended returns the default, which is the generator itself.
        ended = [stages for stages in reversed(self._stages) if next(stages, stages) is stages]
        self._stages = [stages for stages in self._stages if stages not in ended]

    def _run_stages(self, sent: _SentBucket) -> Iterator[None]:
        """Sends a bucket, and yields wherever its next stage would wait for other ranks."""
        # `local` is None if this rank sums with no neighbour, and `senders` if it does not send.
        local, senders = self._groups
        if self._loss_scale is not None:
            sent.factor = self._loss_scale.reciprocal()
        if self._may_have_unused and is_low_rank(self._bits):
            sent.norms = norm_each(sent.gradients)
        if local is not None:
            if sent.buffer.dtype == torch.float16:  # The sum could overflow.
                sent.buffer.div_(local.size())
                sent.factor = sent.factor * local.size()
            first = dist.get_global_rank(local, 0)
            work = dist.reduce(sent.buffer, first, group=local, async_op=True)
            assert work is not None
            if self._takes_turns:
                work.wait()
            yield
            work.wait()
        elif senders is not None and senders.size() < dist.get_world_size(self._group):
            yield  # A machine with one rank must begin its collectives when the others do.
        bits = width_of_step(self._bits, self._steps)
        for part in sent.parts:
            gradient = part.read(sent.gradients, sent.factor)
            sent.reductions.append(part.send(gradient, bits, self._steps, self._owner_loads))
        self._end_turn(sent)
        yield
        for part, reduction in zip(sent.parts, sent.reductions, strict=True):
            if isinstance(reduction, ShardReduction):
                reduction.sum_shard(part.read(sent.gradients, sent.factor), self._steps)
        self._end_turn(sent)

    def _end_turn(self, sent: _SentBucket) -> None:
        if self._takes_turns:
            for reduction in sent.reductions:
                reduction.finish_transfer()

    def _average(self) -> None:
        """Completes all buckets, and writes their means into DDP's buffers."""
        while self._stages:
            self._advance_buckets()
        overflow_flags = [
            flag for sent in self._sent for each in sent.reductions for flag in each.wait()
        ]
        unused = self._find_unused()
        if overflow_flags:  # Empty on a rank that does not send.
            overflows = torch.stack(overflow_flags).any()
            scale = self._loss_scale
            scale = overflows.new_ones(1, dtype=torch.float32) if scale is None else scale
            # A scale of NaN makes all gradients NaN, without the host waiting for `overflows`.
            scale = scale.masked_fill(overflows, math.nan)
            scaling = MeanScaling(1 / dist.get_world_size(self._group), scale)
            parts = (part for sent in self._sent for part in sent.parts)
            residuals = (residual for part in parts for residual in part.bucket.residuals)
            with self._spikes.watching(self._sent[0].buffer, residuals):
                for sent, is_unused in zip(self._sent, unused, strict=True):
                    self._apply(sent, scaling, overflows, is_unused)
        if (local := self._groups.local) is not None:
            for sent in self._sent:
                dist.broadcast(sent.buffer, dist.get_global_rank(local, 0), local)

    def _find_unused(self) -> Sequence[Tensor | None]:
        """Returns, for each bucket, which of its tensors no rank has a gradient for; or None.

        At a low-rank width their mean would consist of earlier gradients, and DDP would discard it.
        """
        norms = [sent.norms for sent in self._sent if sent.norms is not None]
        if not norms:
            return [None] * len(self._sent)
        total = torch.cat(norms)
        dist.all_reduce(total, group=self._group)
        return torch.split(total.eq(0), [len(each) for each in norms])

    def _apply(
        self, sent: _SentBucket, scaling: MeanScaling, overflows: Tensor, is_unused: Tensor | None
    ) -> None:
        """Writes a bucket's mean. A tensor that is unused, or any after an overflow, is skipped."""
        for part, reduction in zip(sent.parts, sent.reductions, strict=True):
            if is_unused is None:
                skip = overflows.repeat(len(part.tensors))
            else:
                skip = is_unused[host.constant(part.tensors, is_unused.device)] | overflows
            with part.bucket.writing(part.gradients(sent.gradients), sent.factor) as gradient:
                reduction.apply(gradient, scaling._replace(skip=skip))

    def _finish_step(self) -> None:
        self._side.join()
        self._steps += 1
        buckets = self._sent
        self._sent = []
        for sent in buckets:
            sent.result.set_result(sent.buffer)

    def _bucket_for(self, ddp_bucket: GradBucket) -> _Bucket:
        """Returns the `_Bucket` of a DDP bucket. A new one inherits its parameters' residuals."""
        names = [self._parameter_name(param) for param in ddp_bucket.parameters()]
        bucket = self._buckets.get(ddp_bucket.index())
        if bucket is not None and bucket.names == names:
            return bucket
        _check_bucket(ddp_bucket.buffer(), names[0])
        self._forget_buckets_with(names)
        parts = []
        if (senders := self._groups.senders) is not None:
            residuals = self._residuals_of(names, ddp_bucket.buffer().device)
            numbers = [self._numbers[name] for name in names]
            shapes = [self._shapes[name] for name in names]
            # In its first step, DDP may put the whole model into one bucket.
            for _, pieces in partition(shapes, least=MAX_BUCKET, most=MAX_BUCKET):
                part = Bucket(pieces, residuals, self._is_unbiased)
                parts.append(SenderBucket(part, numbers, self._budget, self._workspace, senders))
        bucket = self._buckets[ddp_bucket.index()] = _Bucket(names, parts)
        return bucket

    def _residuals_of(self, names: Sequence[str], device: torch.device) -> list[Tensor]:
        """Returns the residuals of some parameters on a device, with zeros for new ones."""
        new = [name for name in names if name not in self._residuals]
        zeros = new_residuals([self._params[name].numel() for name in new], device)
        self._residuals.update(zip(new, zeros, strict=True))
        self._residuals.update((name, self._residuals[name].to(device)) for name in names)
        return [self._residuals[name] for name in names]

    def _forget_buckets_with(self, names: Sequence[str]) -> None:
        moved = set(names)
        self._buckets = {
            index: bucket
            for index, bucket in self._buckets.items()
            if moved.isdisjoint(bucket.names)
        }

    def _parameter_name(self, param: Tensor) -> str:
        if id(param) not in self._names:
            raise ConfigError(
                f"gradient_hook: DDP reduces a parameter of shape {tuple(param.shape)} that the "
                "state's model lacks; give GradientHookState the model on which the hook is "
                "registered"
            )
        return self._names[id(param)]

    def _group_ranks(self, device: torch.device) -> None:
        """Groups the ranks by machine. Raises on all ranks if their bits or states differ."""
        group = self._group or dist.group.WORLD
        assert group is not None
        token = int.from_bytes(os.urandom(7), "little")  # 7 bytes fit into an int64.
        local_info = _RankInfo(
            WIDTHS.index(self._bits), self._steps, len(self._residuals), PROTOCOL, machine_id(),
            token,
        )  # fmt: skip
        sent = host.ints(local_info).to(device)
        gathered = [torch.empty_like(sent) for _ in range(group.size())]
        dist.all_gather(gathered, sent, group)
        ranks = [_RankInfo(*numbers) for numbers in torch.stack(gathered).tolist()]
        _check_ranks(ranks)
        self._groups = rank_groups(group, [info.machine for info in ranks], ranks[0].token)
        # Two NCCL groups that run at once can deadlock. Waiting for one does not block the host.
        is_nccl = device.type == "cuda" and "nccl" in dist.get_backend(group)
        self._takes_turns = (
            is_nccl and self._groups.local is not None and self._groups.senders is not None
        )
        self._side = SideStream(device)
        self._workspace = Workspace(device)
        if self._groups.local is not None and any(info.tensors for info in ranks):
            self._add_up_residuals(self._groups.local, device)

    def _add_up_residuals(self, local: dist.ProcessGroup, device: torch.device) -> None:
        """Sums the loaded residuals of a machine's ranks on its first rank, the only sender."""
        for name in self._reduced:
            total = host.zeros(self._params[name].numel(), device)
            if name in self._residuals:
                total.copy_(self._residuals.pop(name))
            dist.reduce(total, dist.get_global_rank(local, 0), group=local)
            if self._groups.senders is not None:
                self._residuals[name] = total.to(RESIDUAL_DTYPE)


def gradient_hook(state: GradientHookState, bucket: GradBucket) -> Future[Tensor]:
    """Averages DDP's gradients, compressed to `state`'s bits per element, with error feedback.

    Register it with `ddp.register_comm_hook(tw.GradientHookState(ddp), tw.gradient_hook)`. All
    ranks get bit-identical gradients. If any rank's gradient is not finite, all ranks' gradients
    become NaN, and the state is unchanged, so a `GradScaler` skips the step everywhere.

    Args:
        state: the hook's settings, and this rank's residual.
        bucket: the gradient bucket that DDP passes to the hook.

    Returns:
        A future of the bucket's mean. It completes when the step's last bucket has been exchanged.
    """
    if not isinstance(state, GradientHookState):
        raise ConfigError(
            f"gradient_hook: the state is a {type(state).__name__}; write "
            "ddp.register_comm_hook(tw.GradientHookState(ddp), tw.gradient_hook)"
        )
    if isinstance(bucket, tuple):  # The state may have been given only the wrapped module.
        raise ConfigError(f"gradient_hook: {_HAS_NO_BUCKETS}")
    return state._send(bucket)


def _check_arguments(model: object, group: object, scaler: object, optimizer: object) -> None:
    if not isinstance(model, nn.Module):
        problem = f"model is a {type(model).__name__}; give the DDP model as the first argument"
    elif not isinstance(group, dist.ProcessGroup | None):
        problem = f"process_group is {group!r}; give a ProcessGroup or None, and bits by name"
    elif not isinstance(scaler, torch.amp.GradScaler | None):
        problem = f"scaler is {scaler!r}; give a torch.amp.GradScaler or None"
    elif not isinstance(optimizer, torch.optim.Optimizer | None):
        problem = f"optimizer is {optimizer!r}; give a torch.optim.Optimizer or None"
    elif group is not None and group is not getattr(model, "process_group", group):
        problem = "process_group is not the group of the DDP model; leave it out"
    elif getattr(model, "skip_all_reduce_unused_params", False):
        problem = "the hook needs every bucket; make DDP with skip_all_reduce_unused_params=False"
    elif is_compiled_whole(model):
        problem = _HAS_NO_BUCKETS
    elif any(param.is_complex() and param.requires_grad for param in model.parameters()):
        problem = "the model trains complex parameters; keep them as pairs of real numbers"
    else:
        return
    raise ConfigError(f"GradientHookState: {problem}")


def _check_ranks(ranks: Sequence[_RankInfo]) -> None:
    for rank, info in enumerate(ranks):
        if info.protocol != PROTOCOL:
            raise ConfigError(
                f"gradient_hook: rank {rank} has a release of thinwire that compresses gradients "
                "differently; install the same release on all machines"
            )
    bits = [WIDTHS[info.width] for info in ranks]
    if len(set(bits)) > 1:
        raise ConfigError(
            f"gradient_hook: the ranks have different bits, {bits}; pass the same value on all "
            "ranks"
        )
    for rank, info in enumerate(ranks):
        if info.steps != ranks[0].steps:
            raise ConfigError(
                f"gradient_hook: rank {rank} has loaded a different state from rank 0; load the "
                "state of the same step on all ranks, or on none"
            )


def _check_bucket(buffer: Tensor, name: str) -> None:
    if buffer.is_sparse:
        raise ConfigError(
            f"gradient_hook: {name!r} has a sparse gradient; make its layer with sparse=False"
        )
