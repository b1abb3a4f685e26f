"""The private names of DeepSpeed that thinwire uses: its step, and where it keeps weights."""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import chain
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from thinwire.base.private_apis import Library

DEEPSPEED = Library("deepspeed", "0.20.4")
MAKE_OPTIMIZER, MODEL_STEP = "_configure_optimizer", "_take_model_step"
GATHER_STATE = "_zero3_consolidated_16bit_state_dict"
STAGE_3, UNFUSED = "DeepSpeedZeroOptimizer_Stage3", "FP16_UnfusedOptimizer"
LISTS = {
    "DeepSpeedZeroOptimizer": (
        "bit16_groups", "single_partition_of_fp32_groups", "parallel_partitioned_bit16_groups",
    ),
    "BF16_Optimizer": ("bf16_groups", "fp32_groups_flat_partition", "bf16_partitioned_groups"),
    "FP16_Optimizer": ("fp16_groups", "fp32_groups_flat", "fp16_groups_flat"),
    UNFUSED: ("fp16_groups", "fp32_groups", "fp16_groups"),
    STAGE_3: ("fp16_groups", "fp32_partitioned_groups_flat", "fp16_partitioned_groups_flat"),
}  # fmt: skip
"""For each optimizer of an engine: its parameters, its master weights, and their rounded copies."""


def around(kind: type, name: str, wrapper: Callable[..., Any]) -> None:
    """Replaces a method by a function that gets the object, and a call of the old method."""
    method = _need(kind, name)

    @functools.wraps(method)
    def wrapped(self: Any, *args: Any, **kwargs: Any) -> Any:
        return wrapper(self, functools.partial(method, self, *args, **kwargs))

    setattr(kind, name, wrapped)


def unsupported(engine: Any) -> str | None:
    """Returns the name of a feature that an engine uses, and that rounds cannot follow."""
    optimizer, kind = engine.optimizer, type(engine.optimizer).__name__
    offloads = engine.zero_offload_optimizer(), engine.zero_offload_param()
    uses = {
        "pipeline parallelism": _need(engine, "pipeline_parallelism"),
        "expert parallelism (MoE layers)": _need(engine, "has_moe_layers"),
        "tensor parallelism": _need(engine, "mp_world_size") > 1,
        "offload to NVMe": any(each and each.device == "nvme" for each in offloads),
        "zero_quantized_nontrainable_weights": engine.zero_quantized_nontrainable_weights(),
        # Older releases lack these two.
        "DeepCompile": getattr(engine, "is_deepcompile_enabled", bool)(),
        "decoupled checkpoints": getattr(engine.checkpoint_engine, "is_decoupled", bool)(),
        kind: kind not in LISTS and optimizer is not engine.basic_optimizer,
    }
    return next((name for name, used in uses.items() if used), None)


def groups_of(optimizer: Any) -> list[list[Tensor]]:
    """Returns the model's parameters in each group of an engine's optimizer."""
    held: list[list[Tensor]] = _lists(optimizer)[0]
    if type(optimizer).__name__ != STAGE_3:
        return held
    groups: list[list[Tensor]] = [[] for _ in optimizer.param_groups]
    for number, params in enumerate(held):
        groups[_need(optimizer, "sub_group_to_group_id")[number]] += params
    return groups


def masters_of(optimizer: Any) -> list[tuple[Tensor, Tensor]]:
    """Returns this rank's master weights, each with the model's memory that a step overwrites."""
    _, masters, copies = _lists(optimizer)
    if type(optimizer).__name__ == UNFUSED:
        masters, copies = chain(*masters), chain(*copies)
    elif not isinstance(copies[0], Tensor):
        ranks = map(dist.get_rank, _need(optimizer, "real_dp_process_group"))
        copies = [parts[rank] for parts, rank in zip(copies, ranks, strict=True)]
    pairs = zip(masters, copies, strict=True)
    return [(m.data, copy.data) for m, copy in pairs if m.data_ptr() != copy.data_ptr()]


def device_of_masters(optimizer: Any) -> torch.device:
    """Returns where an engine's optimizer steps: on the host if it is offloaded."""
    first = _lists(optimizer)[1][0]
    return (first if isinstance(first, Tensor) else first[0]).device


def partition_of(p: Tensor) -> Tensor:
    """Returns this rank's entries of a parameter of ZeRO-3; padding makes all equally long."""
    held: Tensor = _need(p, "ds_tensor").data
    return held


def layout_of(p: Tensor) -> tuple[tuple[int, ...], dist.ProcessGroup]:
    """Returns the shape of a parameter of ZeRO-3, and the ranks that share it."""
    group = _need(p, "ds_process_group") or dist.group.WORLD
    assert group is not None
    return tuple(_need(p, "ds_shape")), group


_GATHERED: Counter[int] = Counter()
"""By the identity of each parameter, the open blocks of `GatheredParameters` that hold it."""


def watch_gathering(kind: type) -> None:
    """Follows the blocks of `GatheredParameters`; DeepSpeed marks them only from 0.19.4 on."""

    def held(block: Any) -> Counter[int]:
        return Counter(map(id, _need(block, "params") if _need(block, "enabled") else ()))

    def begins(block: Any, enter: Callable[[], Any]) -> Any:
        entered = enter()
        _GATHERED.update(held(block))
        return entered

    def ends(block: Any, leave: Callable[[], Any]) -> Any:
        _GATHERED.subtract(held(block))
        return leave()

    around(kind, "__enter__", begins)
    around(kind, "__exit__", ends)


def is_gathered(p: Tensor) -> bool:
    """Returns whether the script holds a parameter in `GatheredParameters`."""
    return _GATHERED[id(p)] > 0


def gather_anew(optimizer: Any, params: Sequence[Any]) -> None:
    """Replaces the whole copies that ZeRO-3 holds of parameters; all ranks must call this."""
    whole = [p for p in params if _need(p, "ds_status").name == "AVAILABLE"]
    _need(optimizer, "checkpoint_event_prologue")()
    _need(optimizer, "checkpoint_event_epilogue")()
    for p in whole:
        if p.ds_status.name != "AVAILABLE":
            p.all_gather()


def _lists(optimizer: Any) -> list[Any]:
    return [_need(optimizer, name) for name in LISTS[type(optimizer).__name__]]


def _need(holder: object, name: str) -> Any:
    return DEEPSPEED.need(holder, name, "join this machine to others")
