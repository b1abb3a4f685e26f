"""What `thinwire run` does inside each process of its command, once that has imported torch.

`startup/` calls the functions here. They replace a few methods, and import the rest of thinwire
only when a model is wrapped or a trainer is made. A launcher, or a worker that loads data, never
does.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any

from thinwire.base.command import command_options, key_of_run
from thinwire.base.log import LOG, show_log
from thinwire.ddp import loads

PATIENCE = 3
"""Backward passes after which a process says that it has found nothing to take over."""
ALONE = (
    "this process trains without a process group, so `thinwire run` changes nothing. Start the "
    "script as you would for DDP, such as `thinwire run torchrun --nproc-per-node 2 train.py`. "
    "Without GPUs, Hugging Face's trainers also need use_cpu=True, and Accelerate cpu=True"
)
NOTHING = (
    "`thinwire run` has found nothing to take over: the script trains without "
    "DistributedDataParallel, and sends as much as ever. If it shards the model over all ranks "
    "(FSDP, DeepSpeed), choose its DDP mode, or shard inside each machine and call thinwire.attach "
    "with group= across machines. If it averages gradients itself, or its optimizer does, remove "
    "that and wrap the model in DistributedDataParallel"
)

_undo: list[Callable[[], None]] = []


def options(
    given: Mapping[str, Any] | None = None, own: Mapping[str, Any] | None = None
) -> dict[str, Any]:
    """Returns the arguments of `LocalSGD` that `thinwire run` has chosen; {} without it.

    Args:
        given: its options; None for those in the environment.
        own: the arguments that the script gives itself; the default method must fit them.

    Raises:
        ConfigError: the preset does not take these arguments.
    """
    given = command_options() if given is None else given
    if not given:
        return {}
    from thinwire.ddp.options import default_for
    from thinwire.presets import PRESETS

    arguments, settings = dict(given["arguments"]), given["settings"]
    if isinstance(arguments.get("H"), list):
        arguments["H"] = tuple(map(tuple, arguments["H"]))
    if given["preset"] is None:
        return {**default_for({**settings, **(own or {})}), **arguments, **settings}
    return {**PRESETS[given["preset"]](**arguments), **settings}


def in_torch(torch: Any) -> None:
    """Makes DDP run rounds, and notices a script that trains without it."""
    if not torch.distributed.is_available():
        return
    # From now on: a script may prepare its data for long before the DDP line.
    import_module("thinwire.transport.lines").LINES.start()
    kind, backward, passes = torch.nn.parallel.DistributedDataParallel, torch.autograd.backward, 0

    @functools.wraps(kind.__init__)
    def wrap(self: Any, *args: Any, **kwargs: Any) -> None:
        wrapper = import_module("thinwire.ddp.wrapper")
        wrapper.replace_torchs()
        wrapper.DistributedDataParallel.__init__(self, *args, **kwargs)

    @functools.wraps(backward)
    def counted(*args: Any, **kwargs: Any) -> Any:
        nonlocal passes
        if (passes := passes + 1) == PATIENCE and _undo:
            found_something()
            _say_nothing_found(torch.distributed)
        return backward(*args, **kwargs)

    kind.__init__, torch.autograd.backward = wrap, counted
    _undo.append(functools.partial(setattr, torch.autograd, "backward", backward))
    loads.watch(torch.optim.Optimizer)


def found_something() -> None:
    """Stops looking for a script that trains without DDP."""
    while _undo:
        _undo.pop()()


def _say_nothing_found(dist: Any) -> None:
    own = sys.modules.get("thinwire.optimizer")
    if own is not None and own.trained_with_rounds():
        return  # The script, or a trainer's plug-in, runs rounds itself.
    show_log()
    if not dist.is_initialized() or dist.get_world_size() == 1:
        LOG.warning(ALONE)
    elif dist.get_rank() == 0:
        LOG.warning(NOTHING + ". --key encrypts none of this" * bool(key_of_run()))


def in_transformers(module: Any) -> None:
    """Gives each `Trainer` that would use DDP a `ThinwireCallback`."""
    _after_init(module.Trainer, "thinwire.trainers.huggingface.callback")


def in_lightning(module: Any) -> None:
    """Gives each `Trainer` that would use Lightning's `DDPStrategy` a `ThinwireStrategy`."""
    _after_init(module.Trainer, "thinwire.trainers.lightning")


def _after_init(kind: Any, plug_in: str) -> None:
    init = kind.__init__

    @functools.wraps(init)
    def plugged(self: Any, *args: Any, **kwargs: Any) -> None:
        init(self, *args, **kwargs)
        import_module(plug_in).plug_into(self, options())

    kind.__init__ = plugged
