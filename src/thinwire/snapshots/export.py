"""Exports the global model of a run, for programs without thinwire.

A snapshot holds each rank's parameters, with its local steps, and the anchor. The exported model is
the anchor or, if each worker has its own anchor, their mean. Its running statistics, such as
BatchNorm's, come from the last round; other buffers and frozen tensors come from the first worker.
"""

from __future__ import annotations

import importlib.util
import json
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, cast

import torch
from torch import Tensor, nn

from thinwire.algorithm.exchange import Exchange
from thinwire.base import host
from thinwire.base.files import write_atomically
from thinwire.base.flat import as_dtype, unwrapped_name
from thinwire.base.private_apis.torch import is_sharded
from thinwire.base.value import Value
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError, SnapshotError
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.local_steps.runtime.consistency import agreed_by_all
from thinwire.local_steps.worker.model_files import (
    ADAPTER_CONFIG,
    ADAPTER_WEIGHTS,
    NOTES,
    Exported,
    files_beside,
)
from thinwire.local_steps.worker.site import real_shape
from thinwire.local_steps.worker.statistics import STATISTICS
from thinwire.local_steps.worker.whole import assembled
from thinwire.local_steps.worker.worker import Worker
from thinwire.snapshots.content import frozen_of, head_of, state_of
from thinwire.snapshots.folder import File, Folder, folder_of
from thinwire.snapshots.frozen import quantized_keys
from thinwire.snapshots.shards import BY_ROWS, entries_of, is_part
from thinwire.transport.ranks.base import CommCoroutine

Kind = Literal["safetensors", "dcp"]
Model = dict[str, Tensor]
State = dict[str, Any]
NEEDED = {"anchor", "layout", STATISTICS}
"""The entries of the saved optimizer state that an export needs."""


def export(
    snapshots: str | Path, folder: str | Path, step: int | None = None, kind: Kind = "safetensors"
) -> File:
    """Writes the model of a snapshot to a folder, for programs without thinwire.

    Args:
        snapshots: the folder of the snapshots. The first worker's files are enough, except in
            gossip.
        folder: the output folder; it gets `model.safetensors`, or a checkpoint of
            `torch.distributed.checkpoint`.
        step: the snapshot's step; None for the newest complete snapshot.
        kind: "safetensors" or "dcp".

    Returns:
        The first rank's file of the snapshot that was exported.

    Raises:
        ConfigError: there is no such snapshot, or safetensors is not installed.
        SnapshotError: a file is truncated or altered.
    """
    there = folder_of(snapshots)
    first = newest(there, step)
    write_model(folder, agreed_model(there, first), kind, {"step": first.step})
    return first


def agreed_now(model: nn.Module, optimizer: LocalSGD) -> CommCoroutine[Model]:
    """Returns the current global model on the first rank, and {} on the other ranks.

    If the model is sharded, the first site's ranks gather one tensor after another. Its tensors
    may be views of the anchor and of the model: write them before training continues.

    Args:
        model: this rank's model.
        optimizer: the model's optimizer.
    """
    worker = optimizer.worker
    # A late round writes the anchor while it runs.
    optimizer.runner.finish_begun()
    agreed = yield from agreed_by_all(worker)
    if worker.place[0] != 0:
        return {}
    held, trained, at = {}, {}, 0
    for name, p in worker.named:
        end = at + worker.site.piece(p).numel()
        whole = yield from worker.site.whole(p, agreed[at:end], worker.at_site)
        whole = yield from _unsharded(whole, worker)
        if worker.members.is_first:
            trained[name] = whole.cpu()
        at = end
    state = worker.state_of(model)
    for name in quantized_keys(model, state):
        del state[name]
    for name, value in state.items():
        # Only a gathered tensor leaves the device: most others are replaced by the anchor.
        held[name] = yield from _unsharded(value, worker)
    if not worker.members.is_first:
        return {}
    if worker.ahead:
        held = with_statistics(held, worker.shared.state_dict(copies=False))
    return Exported(with_trained(held, trained), files_beside(model))


def _unsharded(value: Any, worker: Worker) -> CommCoroutine[Any]:
    if not is_sharded(value):
        return value
    return (yield from assembled(value, worker.site, worker.at_site))


def newest(there: Folder, step: int | None) -> File:
    """Returns the first rank's file of the snapshot to export: the newest, or the one at `step`.

    The snapshot must have the files of all ranks. If none does, as in the first machine's own
    folder, the first worker's files are enough, provided that all workers held the same model.
    """
    files = {file for name in there.names() if (file := File.of(name)) is not None}
    firsts = sorted(f for f in files if f.rank == f.shard == 0 and step in (None, f.step))
    for file in reversed(firsts):
        if files.issuperset(all_of(file, file.N)):
            return file
    for file in reversed(firsts):
        if not files.issuperset(all_of(file, 1)):
            continue
        with there.open(file.name) as content:
            if content is not None and exchange_of(head_of(content, file, str(there))).replicates:
                return file
    steps = sorted({file.step for file in files})
    found = f"there are files of steps {steps}" if steps else "there is no snapshot"
    wanted = "" if step is None else f" of step {step}"
    raise ConfigError(
        f"{there}: no complete snapshot{wanted}; {found}. Bring the files of all ranks together in "
        "one folder"
    )


def all_of(file: File, workers: int) -> list[File]:
    """Returns the files of the first `workers` workers in the same snapshot as `file`."""
    step, N, shards = file.set
    return [File(step, N, rank, shards, part) for rank in range(workers) for part in range(shards)]


def exchange_of(head: Mapping[str, Any]) -> Exchange:
    """Returns the exchange of the run that wrote a snapshot."""
    return cast(Exchange, Value.from_json(head["settings"]["exchange"]))


def agreed_model(there: Folder, first: File) -> Model:
    """Reads the global model from a snapshot's files, keyed by the unwrapped module's names."""
    step, N, shards = first.set

    def state(file: File) -> tuple[State, State]:
        with there.open(file.name) as content:
            if content is None:
                raise SnapshotError(f"{there}: {file.name} is cut short or altered")
            head, saved = head_of(content, file, str(there)), state_of(content)
        if file.rank == 0:
            saved["model"] |= frozen_of(there, head)
        # The residual and the inner optimizer's state are freed before the next file is read.
        rounds = {name: saved["optimizer"][name] for name in saved["optimizer"].keys() & NEEDED}
        return head, {"model": saved["model"], "optimizer": rounds}

    def worker(rank: int) -> list[tuple[State, State]]:
        return [state(File(step, N, rank, shards, part)) for part in range(shards)]

    each = worker(0)
    head, trained = each[0][0], anchor_of(each)
    # If all workers hold the same model, the first worker's is enough.
    if not exchange_of(head).replicates:
        for tensor in trained.values():
            tensor.div_(N)
        for rank in range(1, N):
            _add(anchor_of(worker(rank)), trained, N)
    held = [saved["model"] for _, saved in each]
    whole = {name: joined([one[name] for one in held], name) for name in held[0]}
    whole = with_statistics(whole, each[0][1]["optimizer"])
    # Snapshots of older versions have no "files".
    return Exported(with_trained(whole, trained), head.get("files", {}))


def _add(anchor: Model, mean: Model, N: int) -> None:
    for name, tensor in anchor.items():
        mean[name] += tensor.div_(N)


def with_statistics(whole: Model, rounds: State) -> Model:
    """Returns a model's state with the last round's running statistics, if `rounds` has them."""
    agreed = rounds.get(STATISTICS, {}).get("values", {})
    # A layer that the model uses twice has two names for the same memory.
    places = {name: (t.device, t.data_ptr()) for name, t in whole.items() if type(t) is Tensor}
    new = {at: agreed[n] for name, at in places.items() if (n := unwrapped_name(name)) in agreed}
    return whole | {
        name: new[at].to(whole[name].dtype, copy=True)
        for name, at in places.items()
        if at in new and new[at].shape == whole[name].shape
    }


def with_trained(whole: Model, trained: Mapping[str, Tensor]) -> Model:
    """Returns a model's state with the trained parameters, also in tensors that are tied to them.

    Args:
        whole: the model's full state dict, as a rank had it.
        trained: float32, by parameter name; tied parameters are there once.
    """
    names = {unwrapped_name(name): name for name in whole}
    known = {names[unwrapped_name(name)]: value for name, value in trained.items()}
    result = {}
    used: set[str | int] = set()
    for name, held in whole.items():
        # A state dict has a tied tensor under each of its names; `trained` only under the first.
        tied = (other for other in known if same(whole[other], held))
        source = name if name in known else next(tied, None)
        value = held if source is None else as_dtype(known[source], held.dtype).view(held.shape)
        # Safetensors refuses tensors that overlap in memory; all others need no copy.
        memory = held.untyped_storage().data_ptr() if source is None else source
        result[unwrapped_name(name)] = value.detach().to(host.CPU, copy=memory in used).contiguous()
        used.add(memory)
    return result


def same(a: Tensor, b: Tensor) -> bool:
    """Returns whether two tensors of more than one element have equal shapes, dtypes and values."""
    alike = (a.shape, a.dtype, a.device) == (b.shape, b.dtype, b.device)
    return alike and a.numel() > 1 and torch.equal(a, b)


def anchor_of(parts: Sequence[tuple[State, State]]) -> Model:
    """Returns one worker's anchor as whole float32 tensors, by parameter name; views where it can.

    Args:
        parts: the header and state of each of the worker's ranks.
    """
    result: Model = {}
    for head, state in parts:
        rounds = state["optimizer"]
        tensors = [t for t in head["tensors"] if t[3] == "parameter"]
        shapes = {
            name: real_shape(value) if isinstance(value, Tensor) else value_shape(value)
            for name, value in state["model"].items()
        }
        plain = {unwrapped_name(name): shape for name, shape in shapes.items()}
        if "layout" in rounds:
            # Layers were frozen or unfrozen during the run.
            tensors = [
                [name, str(plain[unwrapped_name(name)]), "", "parameter"]
                for name in rounds["layout"]
            ]
        entries, at = entries_of(tensors, "parameter"), 0
        for (name, *_), (low, high, n) in zip(tensors, entries, strict=True):
            piece = rounds["anchor"][at : at + high - low]
            if name not in result:
                result[name] = piece if len(parts) == 1 else host.zeros(n)
            if len(parts) > 1:
                result[name][low:high] = piece
            at += high - low
    return result


def value_shape(value: Any) -> tuple[int, ...]:
    """Returns the full shape of a tensor in a state, even if the state holds only a shard of it."""
    return tuple(value["shape"] if is_part(value) else getattr(value, "shape", ()))


def joined(held: Sequence[Any], name: str) -> Tensor:
    """Returns a full tensor, joined from the shards that the ranks of a worker hold."""
    if not is_part(held[0]):
        return cast(Tensor, held[0])
    if not all(part["rows"] for part in held):
        raise ConfigError(f"tensor {name!r} {BY_ROWS}, or export the model during the run")
    whole: Tensor = held[0]["shard"].new_empty(torch.Size(held[0]["shape"]).numel())
    for part in held:
        whole[part["low"] : part["high"]] = part["shard"].reshape(-1)
    return whole.view(held[0]["shape"])


def write_model(folder: str | Path, model: Model, kind: Kind, about: Mapping[str, Any]) -> None:
    """Writes a model's state to a folder; `from_pretrained` can load a model of transformers there.

    Args:
        folder: created if it is missing.
        model: plain tensors by name.
        kind: "safetensors" or "dcp".
        about: metadata to store in the file; only safetensors has a place for it.

    Raises:
        ConfigError: safetensors is not installed, or the model has quantized weights and no
            adapters to write.
    """
    target, files = Path(folder), dict(getattr(model, "files", {}))
    notes = json.loads(files.pop(NOTES, "{}"))
    adapters = _adapters(model, notes.get("adapters", {})) if kind == "safetensors" else {}
    if "quantized" in notes and not adapters:
        raise ConfigError(
            f"the weight {notes['quantized']!r} is quantized, and only its own library can write "
            "it. Resume the run, and let the script save the model; with `LocalSGD`, inside "
            "`with optimizer.agreed_model():`"
        )
    target.mkdir(parents=True, exist_ok=True)
    if kind == "dcp":
        _write_dcp(target, model)
        return
    if importlib.util.find_spec("safetensors") is None:
        raise ConfigError("safetensors is not installed: pip install safetensors")
    from safetensors.torch import save_file

    tensors = {name: value for name, value in model.items() if isinstance(value, Tensor)}
    # Other programs read the format: "pt" means that the tensors are PyTorch's.
    metadata = {"format": "pt", **{key: str(value) for key, value in about.items()}}
    for name, (config, held) in adapters.items():
        # As peft does it: the default adapter in the folder, and each other one in its own.
        place = target if name == "default" else target / name
        place.mkdir(exist_ok=True)
        save_file(held, place / ADAPTER_WEIGHTS, metadata)
        write_atomically(place / ADAPTER_CONFIG, f"{json.dumps(config, indent=2)}\n".encode())
    if adapters and ("quantized" in notes or not getattr(model, "whole", True)):
        return
    save_file(tensors, target / "model.safetensors", metadata)
    for name, text in files.items():
        write_atomically(target / name, text.encode())


def _adapters(model: Model, noted: Mapping[str, Any]) -> dict[str, tuple[Any, Model]]:
    """Returns the config and the tensors of each adapter that peft can load, by name."""
    found = {}
    for name, adapter in noted.items():
        # The name becomes a folder name, and on a hub a worker has chosen it.
        plain = name == Path(name).name and name != ".."
        if plain and adapter is not None and set(adapter["keys"].values()) <= model.keys():
            held = {key: model[own].clone() for key, own in adapter["keys"].items()}
            found[name] = adapter["config"], held
        else:
            log_warning(
                "incomplete-output",
                "the adapter %r is not written in peft's form: peft computes what it saves of it, "
                "or it did not train. Resume the run, and call save_pretrained()", name,
            )  # fmt: skip
    return found


def _write_dcp(target: Path, model: Mapping[str, Tensor]) -> None:
    """Writes a checkpoint of `torch.distributed.checkpoint` from this process alone."""
    from torch.distributed.checkpoint import state_dict_saver
    from torch.distributed.checkpoint.filesystem import FileSystemWriter

    with warnings.catch_warnings():
        # It warns that only one process writes, which is intended here.
        warnings.simplefilter("ignore", UserWarning)
        writer = FileSystemWriter(target)
        state_dict_saver.save({"model": model}, storage_writer=writer, no_dist=True)
