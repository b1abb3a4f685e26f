"""Patches a library once a process under `thinwire run` has imported it.

The module is named for the command's form: `thinwire run` is a prefix to the user's own command.

`startup/` calls the functions here. The rest of thinwire is imported only when a model is wrapped
or begins to train, so a launcher or a data loader's worker process never pays for that import.
"""

from __future__ import annotations

import sys
from functools import cache
from typing import Any

from thinwire.base.command import (
    ON_ROUNDS,
    command_options,
    job_of_hosts,
    shape_of_job,
    started_machines,
    starting_loader_worker,
)
from thinwire.script.ddp_mode import takeover


def in_torch(module: Any) -> None:
    """Patches torch: DDP mode replaces DDP's all-reduce, and join mode joins the run."""
    from thinwire.base.private_apis.data_access import watch_data
    from thinwire.base.private_apis.torch import around_new_workers
    from thinwire.script.libraries import torch

    if job_of_hosts():
        from thinwire.script.ddp_mode.inputs import InputCheck

        InputCheck()
        _arrivals()
    if job_of_hosts() == "hook":  # The script keeps DDP, and compresses its gradients itself.
        return
    ON_ROUNDS.append(_rounds_begin)
    watch_data()
    torch.keep_loaded_states()
    torch.watch_torch_save()
    if command_options().get("join"):
        torch.install_join_mode()
        return
    around_new_workers(starting_loader_worker)
    if module.distributed.is_available():
        torch.take_over_ddp(_make_wrapper)


def in_loader_worker(seed: int | None) -> None:
    """Prepares a loader's worker process that was spawned, and so reruns the script's top level.

    That code must not contact the run, so the worker gets only the patch that splits a stream. With
    the parent's seed, the top level draws the same random numbers as it did in the parent.
    """
    from thinwire.base.private_apis.torch import cut_streams
    from thinwire.script.join_mode.watch.generators import seed_all

    if seed is not None:
        seed_all(seed)
    if command_options().get("join", {}).get("batch") == "split":
        cut_streams()


def in_safetensors(module: Any) -> None:
    """Lets `ScriptFollower` see the models that safetensors saves."""
    from thinwire.script.libraries.torch import watch_saves

    watch_saves(module, "save_file", "tensors", "filename")
    watch_saves(module, "save", "tensors", "filename")  # `save` returns bytes, and has no file.


def in_tracker(module: Any) -> None:
    """Keeps a library from reporting or uploading, if another machine does that for the run."""
    from thinwire.script.libraries import trackers

    patches = {
        "wandb": trackers.silence_wandb,
        "mlflow": trackers.silence_mlflow,
        "huggingface_hub.hf_api": trackers.skip_hub_uploads,
        "transformers.utils.hub": trackers.skip_model_pushes,
    }
    patches[module.__name__](module)


def in_hub(module: Any) -> None:
    """Lets a machine that has joined late leave its uploads to another machine."""
    from thinwire.script.libraries import trackers

    trackers.skip_hub_uploads(module, is_conditional=True)


def in_keras(module: Any) -> None:
    """Lets `ScriptFollower` see the models that Keras saves with its torch backend."""
    if "torch" in sys.modules:
        from thinwire.script.libraries.torch import watch_saves

        for name in {"save_model", "save_weights_only"} & vars(module).keys():
            watch_saves(module, name, "model", "filepath")


def in_distributed_checkpoint(module: Any) -> None:
    """Lets `ScriptFollower` see the checkpoints of `torch.distributed.checkpoint`."""
    from thinwire.script.libraries.torch import watch_saves

    for name in ("save", "async_save"):
        watch_saves(module, name, "state_dict", "checkpoint_id", is_distributed=True)


def in_transformers(module: Any) -> None:
    """Adds thinwire's callback to each Hugging Face `Trainer`."""
    from thinwire.script.libraries import transformers

    if job_of_hosts() != "hook":
        transformers.install(module)


def in_lightning(module: Any) -> None:
    """Adds thinwire's strategy or callback to each Lightning `Trainer`."""
    from thinwire.script.libraries import lightning

    if job_of_hosts():
        lightning.span_machines(module, *shape_of_job())
    if job_of_hosts() != "hook":
        lightning.install(module)


def in_deepspeed(module: Any) -> None:
    """In join mode, makes each DeepSpeed engine run rounds with the other machines."""
    if command_options().get("join"):
        from thinwire.script.libraries import deepspeed

        deepspeed.install(module)


def in_accelerate(module: Any) -> None:
    """In join mode, shards the data loaders that Accelerate prepares among the machines."""
    if command_options().get("join"):
        from thinwire.script.libraries import accelerate

        accelerate.install(module)


@cache
def _arrivals() -> Any:
    from thinwire.script.ddp_mode.arrivals import Arrivals

    machines = started_machines()
    assert machines is not None
    return Arrivals(machines)


def _make_wrapper(ddp: Any, *args: Any, **kwargs: Any) -> None:
    from thinwire.script import wrapper

    if job_of_hosts():
        _arrivals().arrive("its DDP wrapper")
    wrapper.patch_torch_ddp()
    wrapper.DistributedDataParallel.__init__(ddp, *args, **kwargs)


def _rounds_begin(optimizer: Any) -> None:
    from thinwire.script.checks.settings import check_plug_in
    from thinwire.script.lost import install_excepthook

    takeover.cancel_warnings()
    install_excepthook()
    check_plug_in(optimizer)
    if file := command_options().get("log") or command_options().get("job_log"):
        from thinwire.runs.command import log_rounds

        log_rounds(optimizer, file)
