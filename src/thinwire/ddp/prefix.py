"""What `thinwire run` does inside each process of its command, once that has imported torch.

`startup/` calls the functions here. They replace a few methods, and import the rest of thinwire
only when a model is wrapped or a trainer is made. A launcher, or a worker that loads data, never
does.
"""

from __future__ import annotations

import functools
from importlib import import_module
from typing import Any

from thinwire.base.command import ON_ROUNDS, command_options
from thinwire.ddp import loads, takeover


def in_torch(torch: Any) -> None:
    """Makes DDP run rounds, and notices a script that trains without it."""
    loads.watch(torch.optim.Optimizer)
    ON_ROUNDS.append(_rounds_begin)
    if command_options().get("join"):
        import_module("thinwire.machines.prefix").install()
        return
    if not torch.distributed.is_available():
        return
    # From now on: a script may prepare its data for long before the DDP line.
    import_module("thinwire.transport.lines").LINES.start()
    kind = torch.nn.parallel.DistributedDataParallel

    @functools.wraps(kind.__init__)
    def wrap(self: Any, *args: Any, **kwargs: Any) -> None:
        wrapper = import_module("thinwire.ddp.wrapper")
        wrapper.replace_torchs()
        wrapper.DistributedDataParallel.__init__(self, *args, **kwargs)

    kind.__init__ = wrap
    takeover.watch(torch)


def _rounds_begin(optimizer: Any) -> None:
    takeover.found_something()
    import_module("thinwire.ddp.lost").shorten_losses()
    if file := command_options().get("log"):
        import_module("thinwire.runs.command").log_rounds(optimizer, file)


def in_transformers(module: Any) -> None:
    """Gives each `Trainer` that would use DDP a `ThinwireCallback`."""
    _after_init(module.Trainer, "thinwire.trainers.huggingface.callback")


def in_lightning(module: Any) -> None:
    """Gives each `Trainer` that would use Lightning's `DDPStrategy` a `ThinwireStrategy`."""
    _after_init(module.Trainer, "thinwire.trainers.lightning")


def in_deepspeed(module: Any) -> None:
    """Gives each engine rounds with the other machines, if this one has joined a run."""
    if command_options().get("join"):
        import_module("thinwire.machines.engines").install(module)


def in_accelerate(module: Any) -> None:
    """Lets a machine that has joined a run divide the loaders that Accelerate prepares."""
    if command_options().get("join"):
        import_module("thinwire.machines.data").follow_accelerator(module.Accelerator)


def _after_init(kind: Any, plug_in: str) -> None:
    init = kind.__init__

    @functools.wraps(init)
    def plugged(self: Any, *args: Any, **kwargs: Any) -> None:
        init(self, *args, **kwargs)
        joins = command_options().get("join")
        import_module("thinwire.machines.trainers" if joins else plug_in).plug_into(self)

    kind.__init__ = plugged
