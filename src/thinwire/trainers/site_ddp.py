"""Runs torch's `DistributedDataParallel` over the ranks of one site, inside a program's wrapper.

The program's wrapper keeps its process group of all ranks, since scripts read their rank from it
and sum their metrics over it. Only its forward pass goes through the site's DDP.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any
from weakref import ref

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.join import Joinable

from thinwire.base.heap import KEEPS_GRADIENTS
from thinwire.base.private_apis.torch import never_compiled
from thinwire.local_steps.worker.site import Site
from thinwire.trainers.patch import replaced
from thinwire.trainers.site_join import block_of

TORCHS = nn.parallel.DistributedDataParallel
SIGNATURE = inspect.signature(TORCHS.__init__)
"""DDP's arguments in this version of torch."""
INSIDE = "site_ddp"
"""The attribute in which a program's wrapper holds its `SiteDDP`."""
TUNING = (
    "bucket_cap_mb",
    "bucket_cap_mb_list",
    "skip_all_reduce_unused_params",
    "batched_grad_copy",
)
"""DDP's arguments that tune its all-reduce."""
FLAGS = ("find_unused_parameters", "gradient_as_bucket_view", "static_graph")
"""DDP's further arguments that tune its all-reduce, and that a wrapper exposes as attributes."""

# `thinwire run` replaces the methods of torch's class, but only after it has imported this.
_Unchanged: Any = type(
    TORCHS.__name__,
    (TORCHS,),
    {
        **vars(TORCHS),
        "__init__": inspect.unwrap(TORCHS.__init__),
        "__module__": __name__,
        "__doc__": None,
    },
)


class SiteDDP(_Unchanged):  # type: ignore[misc]
    """Averages gradients over the ranks of a site; an evaluation sends nothing.

    Unlike DDP it follows parameters that are frozen or unfrozen later. The ranks hold equal weights
    already, so constructing it broadcasts none.

    Args:
        module: the model.
        site: the ranks over which gradients are averaged.
        arguments: DDP's arguments, apart from the ones about devices and ranks.
        outer: the program's wrapper, whose `no_sync()` and other flags apply; None if the program
            uses this object directly.
    """

    def __init__(
        self, module: nn.Module, site: Site, arguments: Mapping[str, Any], outer: Any = None
    ) -> None:
        nn.Module.__init__(self)
        Joinable.__init__(self)
        self.module, self.site = module, site
        self._arguments = dict(arguments)
        self._outer: Callable[[], Any] = (lambda: None) if outer is None else ref(outer)
        self._params, self._syncs = list(module.parameters()), True
        self._reduced: list[bool] | None = None
        self._prepare = never_compiled(SiteDDP.prepare)

    @property
    def require_backward_grad_sync(self) -> bool:
        """Whether the next backward pass averages gradients; Lightning sets it during a call."""
        outer = self._outer()
        return bool(self._syncs if outer is None else outer.require_backward_grad_sync)

    @require_backward_grad_sync.setter
    def require_backward_grad_sync(self, syncs: bool) -> None:
        self._syncs = syncs

    def prepare(self) -> bool:
        """Makes the reducer fit the parameters that train now; returns whether there is one."""
        trains, before = [p.requires_grad for p in self._params], self._reduced
        if trains == before or not any(trains):
            return before is not None
        outer, arguments = self._outer(), dict(self._arguments)
        arguments |= {} if outer is None else {name: getattr(outer, name) for name in FLAGS}
        if before is not None and arguments.get("find_unused_parameters"):
            # Parameters may take turns, as in a GAN: the frozen ones count as unused.
            trains = [now or old for now, old in zip(trains, before, strict=True)]
        if trains != before:
            self._make_reducer(trains, arguments)
        if outer is not None and hasattr(type(outer), KEEPS_GRADIENTS):
            outer.reducer = self.reducer  # Lightning calls it under manual optimization.
        return True

    def _make_reducer(self, trains: list[bool], arguments: dict[str, Any]) -> None:
        frozen = [p for p, on in zip(self._params, trains, strict=True) if on > p.requires_grad]
        arguments["init_sync"] = False
        buffers, syncs = arguments.pop("broadcast_buffers", True) is not False, self._syncs
        for p in frozen:
            p.requires_grad_(True)
        try:
            _Unchanged.__init__(self, self.module, process_group=self.site.group, **arguments)
        finally:
            for p in frozen:
                p.requires_grad_(False)
        self.broadcast_buffers, self._syncs, self._reduced = buffers, syncs, trains
        if block := block_of(self):
            block.reducer_is_new()

    def forward(self, *inputs: Any, **kwargs: Any) -> Any:
        """Calls the module; with gradients as DDP does."""
        if not torch.is_grad_enabled() or not self._prepare(self):
            return self.module(*inputs, **kwargs)
        if (outer := self._outer()) is not None:
            self.broadcast_buffers = outer.broadcast_buffers
        if block := block_of(self):
            block.forward_begins()
        elif not self.module.training:
            # It may be an evaluation on this rank alone, and must not broadcast the buffers.
            with replaced(self, "require_forward_param_sync", False):
                return _Unchanged.forward(self, *inputs, **kwargs)
        return _Unchanged.forward(self, *inputs, **kwargs)

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        # A copy of the program's wrapper, such as a moving average, averages no gradients.
        return type(None), ()


def put_inside(wrapper: Any, site: Site, tuning: Mapping[str, Any] | None = None) -> None:
    """Makes a program's wrapper average gradients in a site, only if thinwire formed that site.

    Args:
        wrapper: a DDP wrapper whose forward pass thinwire has replaced.
        site: this rank's site.
        tuning: DDP's arguments among `TUNING`; None to use the wrapper's gradient bucket size.
    """
    held = inside_of(wrapper)
    if not site.formed:
        vars(wrapper).pop(INSIDE, None)
    elif held is None or held.site.group is not site.group:
        if tuning is None:
            cap = getattr(wrapper, "bucket_bytes_cap", None)  # A wrapper may be half made.
            tuning = {} if cap is None else {"bucket_cap_mb": cap / (1 << 20)}
        # Not as a child: the wrapper's `state_dict` would hold the model twice.
        vars(wrapper)[INSIDE] = SiteDDP(wrapper.module, site, tuning, wrapper)


def inside_of(wrapper: nn.Module) -> SiteDDP | None:
    """Returns the DDP that averages a wrapper's gradients in a site, if there is one."""
    return vars(wrapper).get(INSIDE)


def average_others(params: Iterable[Tensor], wrappers: Sequence[Any], site: Site) -> list[Any]:
    """Averages in a site the gradients of the parameters that no wrapper covers; returns the hooks.

    A trainer's rounds share all that its optimizer steps, such as the weights of a loss.
    """
    covered = {
        id(p)
        for wrapper in wrappers
        for name, p in wrapper.module.named_parameters()
        if name not in wrapper.parameters_to_ignore
    }
    average = never_compiled(partial(_average, site))
    others = [p for p in params if p.requires_grad and id(p) not in covered]
    return [p.register_post_accumulate_grad_hook(average) for p in others]  # type: ignore[no-untyped-call]


def _average(site: Site, p: Tensor) -> None:
    assert p.grad is not None
    dist.all_reduce(p.grad.div_(site.size), group=site.group)
