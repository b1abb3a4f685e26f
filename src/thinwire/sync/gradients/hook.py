"""A communication hook for torch's DDP that sends gradients in few bits, with error feedback.

Each bucket is encoded and sent as soon as DDP has filled it, and its shards are summed when the
next one is. So both phases run during the backward pass; see collectives.py. The means are applied
after the last bucket, since an overflow in any bucket must leave the state of all as it was.

Cost: each rank sends and receives 2 (N - 1) / N (bits + 1/4) bits for each parameter.
Memory: 12 bytes for each parameter, and up to four bodies during a step.
"""

# No `from __future__ import annotations`: DDP compares a hook's annotations with the classes.

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import GradBucket  # type: ignore[attr-defined]
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from thinwire.base import host
from thinwire.base.private_apis.torch import is_compiled_whole
from thinwire.errors import ConfigError
from thinwire.kernels.gradient_format import blocks_of
from thinwire.sync.gradients.codec import check_bits, check_state
from thinwire.sync.gradients.collectives import BlockOwners, BucketReduction
from thinwire.sync.gradients.padded import PaddedGradients, TensorFeedback

STATE_FORMAT = 1
"""The format of `GradientHookState.state_dict`."""
_HAS_NO_BUCKETS = (
    'with optimize_ddp="python_reducer", DDP has no gradient buckets; leave that setting of '
    "torch.compile at its default"
)


class _BucketLayout(NamedTuple):
    """The parameters of one of DDP's buckets, by name, their codec, and who sums them."""

    names: list[str]
    padded: PaddedGradients
    owners: BlockOwners | None


class _SentBucket(NamedTuple):
    """A bucket whose reduction has begun."""

    padded: PaddedGradients
    buffer: Tensor
    gradients: list[Tensor]
    reduction: BucketReduction
    result: Future[Tensor]


class GradientHookState:
    """The settings of `gradient_hook`, and this rank's residual.

    Args:
        model: the `DistributedDataParallel` model, or the module that it wraps.
        process_group: DDP's. By default that of `model` if it has one, and else the default group.
        bits: for each entry of a gradient: 16, 8, 4 or 2, the same on all ranks.
        scaler: the `torch.amp.GradScaler` that scales the loss, if there is one. The residual is
            kept without that scale, so it stays right when the scale changes.

    Raises:
        ConfigError: an argument is wrong, or the hook cannot serve this model.
    """

    def __init__(
        self,
        model: nn.Module,
        process_group: dist.ProcessGroup | None = None,
        bits: int = 4,
        scaler: torch.amp.GradScaler | None = None,
    ) -> None:
        check_bits(self, bits)
        _check_arguments(model, process_group, scaler)
        if isinstance(model, DistributedDataParallel):
            process_group = model.process_group
            model = model.module
        self._group = process_group
        self._bits = bits
        self._scaler = scaler
        self._params = dict(model.named_parameters())
        self._names = {id(param): name for name, param in self._params.items()}
        # By name, since DDP deals the parameters to other buckets after the first step.
        self._feedback: dict[str, TensorFeedback] = {}
        self._layouts: dict[int, _BucketLayout] = {}
        self._sent: list[_SentBucket] = []
        self._loss_scale = 1.0

    def state_dict(self) -> dict[str, Any]:
        """Returns a copy of this rank's state on the CPU, which loads with `weights_only=True`."""
        tensors = {
            name: {key: vector.to(host.CPU, copy=True) for key, vector in own._asdict().items()}
            for name, own in self._feedback.items()
        }
        return {"format": STATE_FORMAT, "rank": dist.get_rank(self._group), "tensors": tensors}

    def load_state_dict(self, state: Mapping[str, Any], residual: bool = True) -> None:
        """Continues from what `state_dict` has returned. All ranks must load the same step.

        Args:
            state: this rank's own, or with `residual=False` that of any rank.
            residual: False begins with a residual of zeros. Use it if only one rank has saved, or
                if the number of ranks has changed.

        Raises:
            ConfigError: the state is of another rank or model, or damaged; nothing has changed.
        """
        self._check_stored(state, residual)
        self._layouts.clear()
        self._feedback = {}
        for name, stored in state["tensors"].items():
            sizes = stored["sizes"].clone()
            own = stored["residual"].clone() if residual else torch.zeros_like(sizes)
            self._feedback[name] = TensorFeedback(own, sizes)

    def _check_stored(self, state: Mapping[str, Any], residual: bool) -> None:
        found = state.get("format") if isinstance(state, Mapping) else None
        if found != STATE_FORMAT or not {"rank", "tensors"} <= state.keys():
            raise ConfigError(
                f"GradientHookState: the state has the format {found!r}, or lacks a part; load "
                f"what `state_dict()` has returned, whose format is {STATE_FORMAT}"
            )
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

    def _send(self, bucket: GradBucket) -> Future[Tensor]:
        buffer = bucket.buffer()
        if bucket.index() == 0:
            self._begin_step(buffer.device)
        _, padded, owners = self._layout_of(bucket)
        gradients = bucket.gradients()
        padded.read(gradients)
        body = padded.codec.encode_marked(padded.vector, self._bits, 1 / self._loss_scale)
        reduction = BucketReduction(padded, body, self._bits, owners, self._group)
        if self._sent:
            # Not when its shards arrive: all ranks must begin their collectives in the same order.
            self._sent[-1].reduction.sum_shard()
        # With its device, a future makes DDP's stream wait for the stream that completes it.
        result: Future[Tensor] = Future(devices=None if buffer.is_cpu else [buffer.device])
        self._sent.append(_SentBucket(padded, buffer, gradients, reduction, result))
        if bucket.is_last():
            self._finish_step()
        return result

    def _begin_step(self, device: torch.device) -> None:
        self._sent = []  # A backward pass that has failed may have left some.
        if not self._layouts:
            self._compare_ranks(device)
        if self._scaler is not None:
            self._loss_scale = self._scaler.get_scale()

    def _finish_step(self) -> None:
        sent = self._sent
        self._sent = []
        sent[-1].reduction.sum_shard()
        skip = torch.stack([each for bucket in sent for each in bucket.reduction.wait()]).any()
        for bucket in sent:
            padded = bucket.padded
            bucket.reduction.apply(skip)
            if self._loss_scale != 1:
                # Not a part of the factor: the sizes must agree even if the ranks' scalers do not.
                padded.vector.mul_(self._loss_scale)
            padded.write(bucket.gradients)
            bucket.result.set_result(bucket.buffer)

    def _layout_of(self, bucket: GradBucket) -> _BucketLayout:
        """Returns a bucket's layout. A new one takes over the state of its parameters."""
        params = bucket.parameters()
        names = [self._name_of(param) for param in params]
        layout = self._layouts.get(bucket.index())
        if layout is None or layout.names != names:
            _check_bucket(bucket.buffer(), names[0])
            padded = PaddedGradients([param.shape for param in params], bucket.buffer().device)
            for name, new in zip(names, padded.feedback(), strict=True):
                if (old := self._feedback.get(name)) is not None:
                    new.residual.copy_(old.residual)
                    new.sizes.copy_(old.sizes)
                self._feedback[name] = new
            self._forget_layouts_with(names)
            layout = _BucketLayout(names, padded, self._owners_of(names, padded.vector.device))
            self._layouts[bucket.index()] = layout
        return layout

    def _owners_of(self, names: Sequence[str], device: torch.device) -> BlockOwners | None:
        N = dist.get_world_size(self._group)
        blocks = {name: blocks_of(param.numel()) for name, param in self._params.items()}
        if N < 3 or not any(blocks[name] for name in names):
            return None
        ends = dict(zip(blocks, accumulate(blocks.values()), strict=True))
        numbers = [torch.arange(ends[n] - blocks[n], ends[n], device=host.CPU) for n in names]
        return BlockOwners(torch.cat(numbers), N, device)

    def _forget_layouts_with(self, names: Sequence[str]) -> None:
        moved = set(names)
        self._layouts = {
            index: layout
            for index, layout in self._layouts.items()
            if moved.isdisjoint(layout.names)
        }

    def _name_of(self, param: Tensor) -> str:
        if id(param) not in self._names:
            raise ConfigError(
                f"gradient_hook: DDP reduces a parameter of shape {tuple(param.shape)} that the "
                "state's model lacks; give GradientHookState the model on which the hook is "
                "registered"
            )
        return self._names[id(param)]

    def _compare_ranks(self, device: torch.device) -> None:
        """Raises on all ranks unless they would decode alike; else their weights would drift."""
        checksum = sum(int(own.sizes.view(torch.int32).sum()) for own in self._feedback.values())
        own = host.ints([self._bits, checksum % (1 << 63)]).to(device)
        gathered = [torch.empty_like(own) for _ in range(dist.get_world_size(self._group))]
        dist.all_gather(gathered, own, self._group)
        bits, checksums = torch.stack(gathered).T.tolist()
        if len(set(bits)) > 1:
            raise ConfigError(f"gradient_hook: the ranks have the bits {bits}; give all the same")
        others = [rank for rank, other in enumerate(checksums) if other != checksums[0]]
        if others:
            raise ConfigError(
                f"gradient_hook: rank {others[0]} has loaded another state than rank 0; load the "
                "state of the same step on all ranks, or on none"
            )


def gradient_hook(state: GradientHookState, bucket: GradBucket) -> Future[Tensor]:
    """Averages DDP's gradients in `state`'s bits for each entry, with error feedback.

    Register it with `ddp.register_comm_hook(tw.GradientHookState(ddp), tw.gradient_hook)`. All
    ranks get bit-identical gradients. If a rank's gradient is not finite, those of all ranks become
    NaN, and the state stays as it was, so a `GradScaler` skips the step everywhere.

    Args:
        state: this rank's.
        bucket: DDP's gradients of some parameters.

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


def _check_bucket(buffer: Tensor, name: str) -> None:
    if buffer.is_sparse:
        raise ConfigError(
            f"gradient_hook: {name!r} has a sparse gradient; make its layer with sparse=False"
        )
