"""A communication hook for torch's DDP that sends gradients in few bits, with error feedback.

A bucket passes through up to three stages, and advances by one stage with each later bucket:

    1. the ranks of a machine sum their uncompressed gradients on the machine's first rank
    2. the first ranks encode that sum, and send it
    3. with three or more machines, each sums its shard, and sends the sum; see collectives.py

So all stages run during the backward pass, and on a GPU in a stream of their own. The means are
applied after the last bucket, since an overflow in any bucket must leave all state as it was.

Cost: with N machines, each link carries 2 (N - 1) / N compressed gradients in each direction.
Memory: 12 bytes for each parameter, and up to four *bodies* (encoded gradients) during a step.
"""

# No `from __future__ import annotations`: DDP compares a hook's annotations with the classes.

import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import GradBucket  # type: ignore[attr-defined]
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from thinwire.base import host
from thinwire.base.arguments import whole
from thinwire.base.private_apis.torch import ignored_by_ddp, is_compiled_whole
from thinwire.base.streams import SideStream
from thinwire.errors import ConfigError
from thinwire.kernels.gradient_format import blocks_of
from thinwire.sync.gradients.bucket import DenseBucket, LowRankBucket
from thinwire.sync.gradients.codec import check_state
from thinwire.sync.gradients.collectives import (
    BlockOwners,
    BlockReduction,
    BucketReduction,
    Swap,
    TileReduction,
)
from thinwire.sync.gradients.layout import (
    BucketLayout,
    Budget,
    assign_tiles,
    buffer_order,
    shapes_of,
)
from thinwire.sync.gradients.machines import RankGroups, machine_id, rank_groups
from thinwire.sync.gradients.padded import PaddedGradients, TensorFeedback
from thinwire.sync.gradients.widths import (
    WIDTHS,
    checked_width,
    is_low_rank,
    width_of_step,
)

STATE_FORMAT = 1
"""The format of `GradientHookState.state_dict`."""
_HAS_NO_BUCKETS = (
    'with optimize_ddp="python_reducer", DDP has no gradient buckets; leave that setting of '
    "torch.compile at its default"
)


class _Bucket(NamedTuple):
    """The hook's persistent state for one of DDP's buckets.

    Args:
        names: the names of the bucket's parameters, in DDP's order.
        padded: the bucket's buffer and codec.
        layout: how the bucket is sent at a low-rank width.
        owners: the rank that sums each block at a dense width; None if the senders swap bodies.
    """

    names: list[str]
    padded: PaddedGradients
    layout: BucketLayout
    owners: BlockOwners | None


@dataclass
class _SentBucket:
    """A bucket that is being reduced in the current step.

    Args:
        bucket: the bucket's persistent state, which includes its float32 buffer.
        buffer, gradients: DDP's buffer, and the views of it.
        result: the future that DDP waits for.
        reduction: None until the bucket is encoded, and on a rank that does not send.
        norms: the norm of each gradient, if unused parameters must be found.
    """

    bucket: _Bucket
    buffer: Tensor
    gradients: list[Tensor]
    result: Future[Tensor]
    reduction: BucketReduction | None = None
    norms: Tensor | None = None


class _RankInfo(NamedTuple):
    """The information that the ranks exchange before their first step.

    Args:
        width: the index of the rank's bits in `WIDTHS`.
        steps, tensors: the number of steps and of tensors in the rank's loaded state.
        checksum: a checksum of that state's sizes.
        machine: the rank's `machine_id`.
        token: a random number, to name new process groups.
    """

    width: int
    steps: int
    tensors: int
    checksum: int
    machine: int
    token: int


class GradientHookState:
    """The settings of `gradient_hook`, and this rank's residual.

    Args:
        model: the `DistributedDataParallel` model, or the module that it wraps.
        process_group: DDP's process group. Defaults to the group of `model` if it has one, and
            otherwise to the default group.
        bits: the bits for each element of a gradient, the same on all ranks: 16, 8, 4 or 2, or
            1, 0.5 or 0.25 to send matrices as low-rank factors.
        scaler: the `torch.amp.GradScaler` that scales the loss, if there is one. The residual is
            kept without that scale, so it stays right when the scale changes.

    Raises:
        ConfigError: an argument is wrong, or the hook does not support this model.
    """

    def __init__(
        self,
        model: nn.Module,
        process_group: dist.ProcessGroup | None = None,
        bits: float = 4,
        scaler: torch.amp.GradScaler | None = None,
    ) -> None:
        self._bits = checked_width("GradientHookState: bits", bits)
        _check_arguments(model, process_group, scaler)
        self._may_have_unused = bool(getattr(model, "find_unused_parameters", False))
        if isinstance(model, DistributedDataParallel):
            process_group = model.process_group
            model = model.module
        self._group = process_group
        self._scaler = scaler
        self._params = dict(model.named_parameters())
        self._names = {id(param): name for name, param in self._params.items()}
        # Keyed by name, since DDP assigns the parameters to new buckets after the first step.
        self._feedback: dict[str, TensorFeedback] = {}
        self._buckets: dict[int, _Bucket] = {}
        shapes = shapes_of(self._params.values(), [model])
        self._shapes = dict(zip(self._params, shapes, strict=True))
        ignored = ignored_by_ddp(model)
        trained = (name for name, param in self._params.items() if param.requires_grad)
        reduced = [self._shapes[name] for name in trained if name not in ignored]
        self._budget = Budget.of(reduced, min(1, self._bits))
        self._steps = 0
        # These two attributes are set in the first step.
        self._groups = RankGroups(None, None)
        self._side = SideStream(host.CPU)
        # The state of the current step.
        self._sent: list[_SentBucket] = []
        self._stages: list[Iterator[None]] = []
        self._owner_loads: dict[int, int] = {}
        self._loss_scale: Tensor | None = None

    def state_dict(self) -> dict[str, Any]:
        """Returns a copy of this rank's state on the CPU, which loads with `weights_only=True`."""
        tensors = {
            name: {
                key: vector.to(host.CPU, copy=True) for key, vector in feedback._asdict().items()
            }
            for name, feedback in self._feedback.items()
        }
        rank = dist.get_rank(self._group)
        return {"format": STATE_FORMAT, "rank": rank, "steps": self._steps, "tensors": tensors}

    def load_state_dict(self, state: Mapping[str, Any], residual: bool = True) -> None:
        """Loads a state that `state_dict` has returned. All ranks must load the same step.

        Args:
            state: the state that this rank has saved or, with `residual=False`, any rank's state.
            residual: False begins with a residual of zeros. Use it if only one rank has saved, or
                if the number of ranks has changed.

        Raises:
            ConfigError: the state is from another rank or model, or damaged; nothing has changed.
        """
        self._check_stored(state, residual)
        self._buckets.clear()
        self._steps = state.get("steps", 0)
        self._feedback = {}
        for name, stored in state["tensors"].items():
            sizes = stored["sizes"].clone()
            loaded_residual = stored["residual"].clone() if residual else torch.zeros_like(sizes)
            self._feedback[name] = TensorFeedback(loaded_residual, sizes)

    def _check_stored(self, state: Mapping[str, Any], residual: bool) -> None:
        stored_format = state.get("format") if isinstance(state, Mapping) else None
        if stored_format != STATE_FORMAT or not {"rank", "tensors"} <= state.keys():
            raise ConfigError(
                f"GradientHookState: the state has the format {stored_format!r}, or lacks a part; "
                f"load what `state_dict()` has returned, whose format is {STATE_FORMAT}"
            )
        whole("GradientHookState", "the state's steps", state.get("steps", 0), 0, 1 << 62)
        rank = dist.get_rank(self._group)
        if residual and state["rank"] != rank:
            raise ConfigError(
                f"GradientHookState: rank {rank} was given the state of rank {state['rank']}, but "
                "each has its own residual; save a state on every rank, or load with "
                "`residual=False`"
            )
        for name, stored in state["tensors"].items():
            if name not in self._params:
                raise ConfigError(
                    f"GradientHookState: the state has {name!r}, which this model lacks; load a "
                    "state that was saved with the same model"
                )
            check_state(stored, self._params[name].numel(), f"GradientHookState, at {name!r}")

    def _send(self, ddp_bucket: GradBucket) -> Future[Tensor]:
        buffer = ddp_bucket.buffer()
        if ddp_bucket.index() == 0:
            self._begin_step(buffer.device)
        bucket = self._bucket_for(ddp_bucket)
        gradients = ddp_bucket.gradients()
        bucket.padded.read(gradients)
        # With its device, a future makes DDP's stream wait for the stream that completes it.
        result: Future[Tensor] = Future(devices=None if buffer.is_cpu else [buffer.device])
        self._sent.append(sent := _SentBucket(bucket, buffer, gradients, result))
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
        ended = [stages for stages in reversed(self._stages) if next(stages, stages) is stages]
        self._stages = [stages for stages in self._stages if stages not in ended]

    def _run_stages(self, sent: _SentBucket) -> Iterator[None]:
        """Sends a bucket, and yields wherever its next stage would wait for other ranks."""
        local, senders = self._groups
        padded = sent.bucket.padded
        if self._loss_scale is not None:
            padded.vector.div_(self._loss_scale)
        if self._may_have_unused and is_low_rank(self._bits):
            sent.norms = padded.norms()
        if local is not None:
            first = dist.get_global_rank(local, 0)
            work = dist.reduce(padded.vector, first, group=local, async_op=True)
            yield
            work.wait()
        elif senders is not None and senders.size() < dist.get_world_size(self._group):
            yield  # A machine with one rank must begin its collectives when the others do.
        if senders is not None:
            sent.reduction = self._encode(sent.bucket, senders)
            yield
            sent.reduction.sum_shard()

    def _encode(self, bucket: _Bucket, senders: dist.ProcessGroup) -> BucketReduction:
        u, codec = bucket.padded.vector, bucket.padded.codec
        bits = width_of_step(self._bits, self._steps)
        if is_low_rank(bits):
            factored = LowRankBucket(u, codec, bucket.layout, self._steps)
            if bucket.owners is None:
                return Swap(factored, factored.encode(1.0), senders)
            shards = assign_tiles(bucket.layout, self._owner_loads)
            return TileReduction(factored, factored.encode(1.0), senders, shards)
        dense = DenseBucket(u, codec, int(bits))
        if bucket.owners is None:
            return Swap(dense, dense.encode(1.0), senders)
        return BlockReduction(dense, dense.encode(1.0), senders, bucket.owners)

    def _average(self) -> None:
        """Completes all buckets, and leaves their means in their float32 buffers."""
        while self._stages:
            self._advance_buckets()
        local, senders = self._groups
        reductions = [sent.reduction for sent in self._sent if sent.reduction is not None]
        if senders is not None:
            skip = torch.stack(
                [mark for reduction in reductions for mark in reduction.wait()]
            ).any()
            for reduction in reductions:
                reduction.apply(1 / dist.get_world_size(self._group), skip)
        if local is not None:
            self._share_means(local)
        if self._sent[0].norms is not None:
            self._keep_unused_residuals()

    def _share_means(self, local: dist.ProcessGroup) -> None:
        """Broadcasts the means from a machine's first rank to its other ranks."""
        for sent in self._sent:
            padded = sent.bucket.padded
            dist.broadcast(padded.vector, dist.get_global_rank(local, 0), local)
            if sent.reduction is None:
                # Keep the sizes equal to the senders', so that this rank's state loads on any rank.
                padded.codec.apply_decoded(padded.vector, 1.0, skip=padded.vector[:1].isnan())

    def _keep_unused_residuals(self) -> None:
        """Moves the means of unused parameters back into their residuals.

        Such a mean consists of earlier gradients, and DDP would discard it.
        """
        norms = torch.cat([sent.norms for sent in self._sent if sent.norms is not None])
        dist.all_reduce(norms, group=self._group)
        is_skipped = self._sent[0].bucket.padded.vector[0].isnan()
        is_unused = iter(norms.eq(0) & ~is_skipped)
        senders = self._groups.senders
        weight = 0.0 if senders is None else dist.get_world_size(self._group) / senders.size()
        for sent in self._sent:
            for index in range(len(sent.gradients)):
                sent.bucket.padded.return_to_residual(index, weight, next(is_unused))

    def _finish_step(self) -> None:
        self._side.join()
        self._steps += 1
        buckets = self._sent
        self._sent = []
        for sent in buckets:
            padded = sent.bucket.padded
            if self._loss_scale is not None:
                # Applied separately: the sizes must agree even if the ranks' scalers do not.
                padded.vector.mul_(self._loss_scale)
            padded.write(sent.gradients)
            sent.result.set_result(sent.buffer)

    def _bucket_for(self, ddp_bucket: GradBucket) -> _Bucket:
        """Returns the `_Bucket` of a DDP bucket. A new one inherits its parameters' state."""
        params = ddp_bucket.parameters()
        names = [self._parameter_name(param) for param in params]
        bucket = self._buckets.get(ddp_bucket.index())
        if bucket is not None and bucket.names == names:
            return bucket
        _check_bucket(ddp_bucket.buffer(), names[0])
        device = ddp_bucket.buffer().device
        shapes = [self._shapes[name] for name in names]
        order = buffer_order(shapes, range(len(names)))
        padded = PaddedGradients([param.shape for param in params], device, order)
        for name, new in zip(names, padded.feedback(), strict=True):
            if (old := self._feedback.get(name)) is not None:
                new.residual.copy_(old.residual)
                new.sizes.copy_(old.sizes)
            self._feedback[name] = new
        self._forget_buckets_with(names)
        layout = BucketLayout.of([shapes[index] for index in order], self._budget)
        owners = self._block_owners([names[index] for index in order], device)
        bucket = self._buckets[ddp_bucket.index()] = _Bucket(names, padded, layout, owners)
        return bucket

    def _block_owners(self, names: Sequence[str], device: torch.device) -> BlockOwners | None:
        senders = self._groups.senders
        blocks = {name: blocks_of(param.numel()) for name, param in self._params.items()}
        if senders is None or senders.size() < 3 or not any(blocks[name] for name in names):
            return None
        ends = dict(zip(blocks, accumulate(blocks.values()), strict=True))
        numbers = [torch.arange(ends[n] - blocks[n], ends[n], device=host.CPU) for n in names]
        return BlockOwners(torch.cat(numbers), senders.size(), device)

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
        checksum = sum(
            int(feedback.sizes.view(torch.int32).sum()) for feedback in self._feedback.values()
        )
        token = int.from_bytes(os.urandom(7), "little")
        local_info = _RankInfo(
            WIDTHS.index(self._bits), self._steps, len(self._feedback), checksum % (1 << 63),
            machine_id(), token,
        )  # fmt: skip
        sent = host.ints(local_info).to(device)
        gathered = [torch.empty_like(sent) for _ in range(group.size())]
        dist.all_gather(gathered, sent, group)
        ranks = [_RankInfo(*numbers) for numbers in torch.stack(gathered).tolist()]
        _check_ranks(ranks)
        self._groups = rank_groups(group, [info.machine for info in ranks], ranks[0].token)
        self._side = SideStream(device)
        if self._groups.local is not None:
            self._add_up_residuals(self._groups.local, device)

    def _add_up_residuals(self, local: dist.ProcessGroup, device: torch.device) -> None:
        """Sums the loaded residuals of a machine's ranks on its first rank, the only sender."""
        for name in sorted(self._feedback):
            residual = self._feedback[name].residual
            total = residual.to(device, copy=True)
            dist.reduce(total, dist.get_global_rank(local, 0), group=local)
            if self._groups.senders is None:
                total.zero_()
            residual.copy_(total)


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


def _check_arguments(model: object, group: object, scaler: object) -> None:
    if not isinstance(model, nn.Module):
        problem = f"model is a {type(model).__name__}; give the DDP model as the first argument"
    elif not isinstance(group, dist.ProcessGroup | None):
        problem = f"process_group is {group!r}; give a ProcessGroup or None, and bits by name"
    elif not isinstance(scaler, torch.amp.GradScaler | None):
        problem = f"scaler is {scaler!r}; give a torch.amp.GradScaler or None"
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
    bits = [WIDTHS[info.width] for info in ranks]
    if len(set(bits)) > 1:
        raise ConfigError(
            f"gradient_hook: the ranks have different bits, {bits}; pass the same value on all "
            "ranks"
        )
    states = [(info.steps, info.tensors, info.checksum) for info in ranks]
    for rank, state in enumerate(states):
        if state != states[0]:
            raise ConfigError(
                f"gradient_hook: rank {rank} has loaded a different state from rank 0; load the "
                "state of the same step on all ranks, or on none"
            )


def _check_bucket(buffer: Tensor, name: str) -> None:
    if buffer.is_sparse:
        raise ConfigError(
            f"gradient_hook: {name!r} has a sparse gradient; make its layer with sparse=False"
        )
