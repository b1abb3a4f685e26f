"""`tw.DistributedDataParallel`: torch's wrapper, with rounds in place of its all-reduce."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.join import Joinable, JoinHook

from thinwire.errors import OWN_ROUNDS, ConfigError
from thinwire.internals.torch import WithoutReducer, ignored_by_ddp
from thinwire.script.libraries.torch import follower
from thinwire.script.rounds import ScriptRounds
from thinwire.script.shared.options import complete
from thinwire.script.shared.world import ReplacedModel, SharedWorld
from thinwire.trainers import wrapper
from thinwire.trainers.site_ddp import SIGNATURE, TORCHS, TUNING, put_inside


class DistributedDataParallel(WithoutReducer, TORCHS):
    """Takes the place of torch's `DistributedDataParallel`, and sends compressed rounds.

    The rest of a script stays as it is. Each optimizer that steps the module's parameters takes
    local steps, and runs a round after every H of them. An evaluation and `state_dict()` see the
    model that all ranks agree on, also on one rank alone. One checkpoint resumes any number of
    ranks. The last round runs by itself when the process group is destroyed, or the program ends.

    With several machines, the ranks of each are one worker: torch's DDP averages their gradients at
    every step, and rounds run between machines. On a single machine each rank is a worker.

    `thinwire run COMMAND` does the same to a script without this change.

    Args:
        module: the model.
        args: DDP's other arguments. Those that tune its all-reduce count inside a machine.
        kwargs: DDP's arguments, and those of `LocalSGD` except `site`: a preset, `H`, `late`,
            `group`, ... What is left out is as in `isoloco(H="auto")`. H is 8 with `late`,
            `fragments`, a bucket or a quorum; with a hub, or a compressor, exchange or outer step
            of your own, the rest is as in `qsparse_local_sgd()`. And `ranks_per_worker`, for
            workers of so many ranks in place of machines; 1 makes each rank a worker.

    Raises:
        ConfigError: a setting is wrong, or the ranks wrap different models.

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
        given = SIGNATURE.bind(self, module, *args, **kwargs).arguments
        _set_attributes(self, module, given)
        options = complete(options, self.process_group)
        sends_start = given.get("init_sync", True)
        self._wrapped: ReplacedModel | None = None
        if isinstance(world := follower().world, SharedWorld):
            self._wrapped = world.add(self, options, sends_start)
            self._before_forward = world.before_forward
            put_inside(self, self._wrapped.site, {n: given[n] for n in TUNING if n in given})
        elif ReplacedModel(self, options).has_others:
            raise ConfigError(OWN_ROUNDS)

    @property
    def rounds(self) -> list[ScriptRounds]:
        """The rounds of each optimizer that has stepped, with their `round` and `stats`."""
        return [] if self._wrapped is None else list(self._wrapped.rounds)

    def finish(self) -> None:
        """Runs the last round now, so that a model saved afterwards has all steps.

        Every rank must call it. See `LocalSGD.finish`.
        """
        for rounds in self.rounds:
            rounds.finish()

    def forward(self, *inputs: Any, **kwargs: Any) -> Any:
        """Calls the module; if this is an evaluation, with the weights that all ranks agree on."""
        if self._wrapped is not None:
            self._before_forward(self._wrapped, (inputs, kwargs))
        return wrapper.forward(self, *inputs, **kwargs)

    def train(self, mode: bool = True) -> Any:
        """Sets the mode; after `eval()` the parameters are the ones that all ranks agree on."""
        nn.Module.train(self, mode)
        if not mode and self.rounds:
            follower().evaluation.mode_is_eval(self.module)
        return self

    def join_hook(self, **kwargs: Any) -> JoinHook:
        """Returns the hook with which `join()` handles uneven inputs."""
        return wrapper.join_hook(self, **kwargs)

    def register_comm_hook(self, state: object, hook: Any) -> None:
        """Accepts a hook, which never runs: it would send gradients to all ranks."""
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


def _set_attributes(self: Any, module: nn.Module, given: dict[str, Any]) -> None:
    """Gives a wrapper the public attributes that DDP makes of these arguments."""
    if given.get("mixed_precision") is not None:
        raise ConfigError("DDP's mixed_precision= needs its all-reduce: use torch.autocast instead")
    mesh = given.get("device_mesh")
    self.process_group = (
        mesh.get_group() if mesh else given.get("process_group") or dist.group.WORLD
    )
    self.module, self.parameters_to_ignore = module, set(ignored_by_ddp(module))
    devices = {p.device for p in module.parameters()}
    self.device = next((p.device for p in module.parameters()), torch.device("cpu"))
    self.device_type, self.is_multi_device_module = self.device.type, len(devices) > 1
    ids = given.get("device_ids") if self.device_type != "cpu" and len(devices) == 1 else None
    self.device_ids = [_index(each, self.device) for each in ids] if ids else None
    output = given.get("output_device")
    self.output_device = ids and _index(ids[0] if output is None else output, self.device)
    self.dim = given.get("dim", 0)
    for name in ("find_unused_parameters", "gradient_as_bucket_view", "static_graph"):
        setattr(self, name, given.get(name, False))
    asked = (given.get(name) for name in ("forward_sync_buffers", "broadcast_buffers"))
    self.broadcast_buffers = bool(next((flag for flag in asked if flag is not None), True))
    # Programs set and read these. Only the first counts, inside a machine.
    self.require_backward_grad_sync = self.require_forward_param_sync = True


def _index(device: int | str | torch.device, otherwise: torch.device) -> int | None:
    if isinstance(device, int):
        return device
    index: int | None = torch.device(device).index
    return otherwise.index if index is None else index


def replace_torchs() -> None:
    """Makes torch's own class behave as this one, under whatever name a program has imported it."""
    for kind in (WithoutReducer, DistributedDataParallel):
        for name, value in vars(kind).items():
            if not name.startswith("__") or name in ("__getstate__", "__setstate__"):
                setattr(TORCHS, name, value)
