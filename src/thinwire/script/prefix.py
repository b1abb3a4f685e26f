"""What `thinwire run` does inside each process of its command, once that has imported a library.

`startup/` calls the functions here. The rest of thinwire is imported only when a model is wrapped
or begins to train. A launcher, or a worker that loads data, never does either.
"""

from __future__ import annotations

from typing import Any

from thinwire.base.command import ON_ROUNDS, command_options
from thinwire.script.shared import takeover


def in_torch(module: Any) -> None:
    """Makes DDP run rounds; or under `--join`, makes this process a part of its machine."""
    from thinwire.script.libraries import torch

    ON_ROUNDS.append(_rounds_begin)
    torch.keep_loaded_states()
    if command_options().get("join"):
        torch.join_machines()
    elif module.distributed.is_available():
        torch.take_over_ddp(_make_wrapper)


def in_transformers(module: Any) -> None:
    """Gives each `Trainer` of Hugging Face its callback."""
    from thinwire.script.libraries import transformers

    transformers.install(module)


def in_lightning(module: Any) -> None:
    """Gives each `Trainer` of Lightning its strategy or its callback."""
    from thinwire.script.libraries import lightning

    lightning.install(module)


def in_deepspeed(module: Any) -> None:
    """Gives each engine rounds with the other machines, if this one has joined a run."""
    if command_options().get("join"):
        from thinwire.script.libraries import deepspeed

        deepspeed.install(module)


def in_accelerate(module: Any) -> None:
    """Lets a machine that has joined a run divide the loaders that Accelerate prepares."""
    if command_options().get("join"):
        from thinwire.script.libraries import accelerate

        accelerate.install(module)


def _make_wrapper(ddp: Any, *args: Any, **kwargs: Any) -> None:
    from thinwire.script import wrapper

    wrapper.replace_torchs()
    wrapper.DistributedDataParallel.__init__(ddp, *args, **kwargs)


def _rounds_begin(optimizer: Any) -> None:
    from thinwire.script.lost import shorten_losses

    takeover.found_something()
    shorten_losses()
    if file := command_options().get("log"):
        from thinwire.runs.command import log_rounds

        log_rounds(optimizer, file)
