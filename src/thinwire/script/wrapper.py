"""`tw.DistributedDataParallel` is torch's wrapper with rounds in place of its all-reduce."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.join import Joinable, JoinHook

from thinwire.base.private_apis.torch import WithoutReducer, ignored_by_ddp
from thinwire.errors import ConfigError
from thinwire.local_steps.runtime.group import Group
from thinwire.script.ddp_mode.options import complete_options
from thinwire.script.ddp_mode.world import ReplacedModel, SharedWorld
from thinwire.script.libraries.torch import follower, shared_world
from thinwire.script.rounds import ScriptRounds
from thinwire.trainers import wrapper
from thinwire.trainers.site_ddp import SIGNATURE, TORCHS, TUNING, put_inside


class DistributedDataParallel(WithoutReducer, TORCHS):
    """A drop-in replacement for torch's `DistributedDataParallel` that communicates in rounds.

    The rest of the script stays unchanged. Each optimizer that steps the module's parameters takes
    H local steps, and then runs a round, in which the workers exchange compressed updates.
    Evaluation and `state_dict()` use the global model, which is the result of the last round and
    is the same on all ranks. This also holds if only one rank evaluates or saves. One checkpoint
    can resume any number of ranks. The final round runs automatically when the process group is
    destroyed or the program exits.

    With several machines, the ranks of each machine form one worker: torch's DDP averages their
    gradients at every step, and rounds run between the machines. On a single machine, each rank is
    a worker.

    `thinwire run COMMAND` has the same effect without any change to the script.

    Args:
        module: the model.
        args: DDP's other arguments. The all-reduce options apply inside a machine.
        kwargs: DDP's arguments, and those of `LocalSGD` except `site`, such as a preset, `H`,
            `late` (overlapped rounds) or `group`. The defaults are those of `isoloco(H="auto")`.
            With `late`, `fragments`, a bucket or a quorum, H defaults to 8. With a hub, or with
            your own compressor, exchange or outer step, the other defaults are those of
            `qsparse_local_sgd()`. In addition, `ranks_per_worker` sets how many ranks form a
            worker, in place of one worker for each machine; 1 makes each rank a worker.

    Raises:
        ConfigError: a setting is invalid, or the ranks wrap different models.

    Example:
        >>> import thinwire as tw
        >>> model = tw.DistributedDataParallel(model, device_ids=[gpu], H=16)  # doctest: +SKIP
    """

    keeps_gradients = True

    # `thinwire run` copies these methods to torch's class, so none of them may use super().

    def __init__(self, module: nn.Module, *args: Any, **kwargs: Any) -> None:
        nn.Module.__init__(self)
        Joinable.__init__(self)
        options = {n: kwargs.pop(n) for n in list(kwargs) if n not in SIGNATURE.parameters}
        ddp_args = SIGNATURE.bind(self, module, *args, **kwargs).arguments
        _set_attributes(self, module, ddp_args)
        options = complete_options(options, self.process_group)
        init_sync = ddp_args.get("init_sync", True)
        self._wrapped: ReplacedModel | None = None
        world = follower().world
        if not isinstance(world, SharedWorld):
            if not ReplacedModel(self, options).has_others:
                return  # Join mode tracks this wrapper like any other module.
            world.leave_to_own_rounds(reaches_others=isinstance(options["group"], Group))
            world = shared_world()
        self._wrapped = world.add(self, options, init_sync)
        self._before_forward = world.before_forward
        put_inside(self, self._wrapped.site, {n: ddp_args[n] for n in TUNING if n in ddp_args})

    @property
    def rounds(self) -> list[ScriptRounds]:
        """The rounds of each optimizer that has stepped. Each entry has `round` and `stats`."""
        return [] if self._wrapped is None else list(self._wrapped.rounds)

    def finish(self) -> None:
        """Runs the final round now, so that a model that is saved afterwards includes all steps.

        Every rank must call it. See `LocalSGD.finish`.
        """
        for rounds in self.rounds:
            rounds.finish()

    def forward(self, *inputs: Any, **kwargs: Any) -> Any:
        """Calls the module. An evaluation pass uses the weights of the global model."""
        if self._wrapped is not None:
            self._before_forward(self._wrapped, (inputs, kwargs))
        return wrapper.forward(self, *inputs, **kwargs)

    def train(self, mode: bool = True) -> Any:
        """Sets the training mode. After `eval()`, the parameters hold the global model."""
        nn.Module.train(self, mode)
        if not mode and self.rounds:
            shared_world().follower.evaluation.mode_is_eval(self.module)
        return self

    def join_hook(self, **kwargs: Any) -> JoinHook:
        """Returns the hook with which `join()` handles uneven inputs."""
        return wrapper.join_hook(self, **kwargs)

    def register_comm_hook(self, state: object, hook: Any) -> None:
        """Accepts a communication hook but never runs it, as it would send to all ranks."""
        if self._wrapped is not None:
            self._wrapped.hooks.append(hook)

    def __getstate__(self) -> dict[str, Any]:
        # A copy, such as a moving average, runs no rounds.
        state = {**nn.Module.__getstate__(self), "_wrapped": None, "process_group": None}  # type: ignore[no-untyped-call]
        return {
            name: value
            for name, value in state.items()
            if name not in ("reducer", "_before_forward")
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        nn.Module.__setstate__(self, {**state, "process_group": dist.group.WORLD})  # type: ignore[no-untyped-call]


def _set_attributes(self: Any, module: nn.Module, ddp_args: dict[str, Any]) -> None:
    """Sets the public attributes that torch's DDP derives from these arguments."""
    if ddp_args.get("mixed_precision") is not None:
        raise ConfigError("DDP's mixed_precision= needs its all-reduce: use torch.autocast instead")
    mesh = ddp_args.get("device_mesh")
    if mesh:
        self.process_group = mesh.get_group()
    else:
        self.process_group = ddp_args.get("process_group") or dist.group.WORLD
    self.module = module
    self.parameters_to_ignore = set(ignored_by_ddp(module))
    devices = {p.device for p in module.parameters()}
    self.device = next((p.device for p in module.parameters()), torch.device("cpu"))
    self.device_type = self.device.type
    self.is_multi_device_module = len(devices) > 1
    is_on_one_gpu = self.device_type != "cpu" and len(devices) == 1
    ids = ddp_args.get("device_ids") if is_on_one_gpu else None
    if ids:
        self.device_ids = [_device_index(device, self.device) for device in ids]
        output = ddp_args.get("output_device")
        self.output_device = _device_index(ids[0] if output is None else output, self.device)
    else:
        self.device_ids = None
        self.output_device = ids
    self.dim = ddp_args.get("dim", 0)
    for name in ("find_unused_parameters", "gradient_as_bucket_view", "static_graph"):
        setattr(self, name, ddp_args.get(name, False))
    flags = (ddp_args.get(name) for name in ("forward_sync_buffers", "broadcast_buffers"))
    self.broadcast_buffers = bool(next((flag for flag in flags if flag is not None), True))
    # Programs set and read both flags. Only the first has an effect, and only inside a machine.
    self.require_backward_grad_sync = True
    self.require_forward_param_sync = True


def _device_index(device: int | str | torch.device, default: torch.device) -> int | None:
    if isinstance(device, int):
        return device
    index: int | None = torch.device(device).index
    return default.index if index is None else index


def patch_torch_ddp() -> None:
    """Patches torch's own class in place, since a script may have imported it under any name."""
    for kind in (WithoutReducer, DistributedDataParallel):
        for name, value in vars(kind).items():
            if not name.startswith("__") or name in ("__getstate__", "__setstate__"):
                setattr(TORCHS, name, value)
