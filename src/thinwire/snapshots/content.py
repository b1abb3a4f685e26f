"""The content of a snapshot: how it is written, checked and restored."""

from __future__ import annotations

import io
import json
from collections import Counter, OrderedDict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Protocol, runtime_checkable

import numpy as np
import torch
from torch import Tensor, nn

from thinwire.algorithm.exchange.consensus import mismatch
from thinwire.base import host, tensor_file
from thinwire.base.files import Content
from thinwire.base.flat import unwrapped_name
from thinwire.base.private_apis.torch import is_sharded
from thinwire.errors import ConfigError, SnapshotError
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.local_steps.worker.earlier import mismatch_with_saved
from thinwire.local_steps.worker.held import params_of
from thinwire.local_steps.worker.model_files import files_beside
from thinwire.local_steps.worker.parameters import unwrapped
from thinwire.local_steps.worker.writes import quantized_sums
from thinwire.snapshots.folder import File, Folder, RankFiles, Writer
from thinwire.snapshots.frozen import (
    digest_of,
    file_of,
    files_with,
    frozen_in,
    quantized_keys,
    remove_unused,
)
from thinwire.snapshots.shards import is_part, part_of, spread
from thinwire.version import __version__

State = dict[str, Any]

FORMAT = 4
"""The format of new snapshots, whose state is a tensor file. Formats 1 to 3 have a `torch.save`
archive instead, and from format 2 on a snapshot may leave frozen weights out; see frozen.py."""
LAST_ROUND = 5
OF_LAST_ROUND = (3, LAST_ROUND)
"""The formats of a file that a rank wrote alone. Its model is the anchor, whatever its "model"
entry holds."""
LENGTH = 8
BUFFER = 1 << 20

Head = dict[str, Any]

SCALARS = (int, float, complex, str, bytes, bool, type(None), torch.dtype, torch.device, torch.Size)
DICTS = (dict, OrderedDict, Counter)


@dataclass(frozen=True)
class RunState:
    """The parts of a worker's run that go into a snapshot.

    Args:
        model: the model, whose parameters and buffers are saved.
        optimizer: holds the state of the rounds, and the inner optimizer.
        parts: all other stateful objects, by name.
        names: the identifiers "run" and "job", as in `Offer`.
    """

    model: nn.Module
    optimizer: LocalSGD
    parts: Parts
    names: dict[str, str] = field(default_factory=dict)

    def check(self) -> None:
        """Raises a ConfigError if a part cannot be saved."""
        check_parts(self.parts)

    def head(self, step: int) -> Head:
        """Returns the JSON header of a snapshot after `step` steps, which describes its run."""
        rank, N = self.optimizer.worker.place
        site = self.optimizer.worker.site
        # So that the model can be exported without the program that made it.
        files = files_beside(self.model)
        head = {
            **({} if site.size == 1 else {"shards": site.size, "shard": site.rank}),
            "format": FORMAT,
            "thinwire": __version__,
            "torch": str(torch.__version__),
            "step": step,
            "round": self.optimizer.round,
            "rank": rank,
            "N": N,
            "settings": self.optimizer.worker.agreed_settings,
            "tensors": self.optimizer.worker.tensors,
            "parts": sorted(self.parts),
            **self.names,
            **({"files": files} if files else {}),
        }
        # As it will be read back: JSON turns tuples into lists.
        return dict(json.loads(json.dumps(head)))

    def writer(
        self, files: RankFiles, step: int, last_round: State | None = None
    ) -> Callable[[], None]:
        """Copies the run's state after `step` steps, and returns a function that writes the copy.

        Args:
            files: this rank's files.
            step: the number of local steps done.
            last_round: "model", "optimizer" and "parts" of the last finished round, not copied yet;
                None for the run as it is now.
        """
        worker, folder = self.optimizer.worker, files.folder
        held = last_round or {
            # Includes this worker's local steps: each worker writes its own model.
            "model": worker.state_of(self.model),
            "optimizer": self.optimizer.saver.state_dict(copies=False),
            "parts": {name: state_of_part(part) for name, part in self.parts.items()},
        }
        model, rounds = dict(self.without_quantized(held["model"])), held["optimizer"]
        keys = frozen_in(self.model, model, (p for _, p in worker.named))
        frozen = {key: model.pop(key) for key in keys}
        state = {
            # The inner optimizer's entries are in "inner", too; do not copy them twice.
            "optimizer": to_plain(
                {name: rounds[name] for name in rounds if name not in rounds["inner"]}, "optimizer"
            ),
            "model": to_plain(model, "model", tied={}),
            "parts": {name: to_plain(part, name) for name, part in held["parts"].items()},
        }
        head = self.head(step) | {"local": rounds["local"], "finished": rounds["round"]}
        if quantized := worker.quantized or quantized_sums(self.model):
            head |= {"quantized": quantized}
        copied = None
        if frozen:
            head |= {"frozen": digest_of(frozen)}
            if not files_with(folder, head["frozen"]):
                copied = to_plain(frozen, "model", tied={})
        if last_round is not None:
            head |= {"format": LAST_ROUND, "round": rounds["round"]}

        def used() -> set[str]:
            there = (File.of(name) for name in folder.names())
            return {head_in(files, file).get("frozen", "") for file in there if file}

        def write() -> None:
            if copied is not None:
                folder.write(file_of(head["frozen"], files.rank, files.shard), filler({}, copied))
            files.write(step, filler(head, state))
            # Another rank may remove a snapshot while its head is read; the next one tries again.
            with suppress(FileNotFoundError, SnapshotError):
                if keys:
                    remove_unused(folder, files.rank, files.shard, used)

        return write

    def without_quantized(self, model: State) -> State:
        """Returns a state of the model without the entries of quantized weights."""
        left_out = quantized_keys(self.model, model)
        return (
            {key: value for key, value in model.items() if key not in left_out}
            if left_out
            else model
        )

    def frozen(self) -> State:
        """Returns the model's frozen weights by their keys, if snapshots leave them out."""
        worker = self.optimizer.worker
        model = self.without_quantized(worker.state_of(self.model))
        return {k: model[k] for k in frozen_in(self.model, model, (p for _, p in worker.named))}

    def restore(self, state: State) -> None:
        """Restores the run from the state that `read_state` returned."""
        params = params_of(self.optimizer)
        inner = state["optimizer"]["inner"]
        inner["state"] = {n: spread(held, params[n]) for n, held in inner["state"].items()}
        own = self.model.state_dict()
        # The optimizer comes first: it may refuse the state, and then nothing has changed.
        self.optimizer.load_state_dict(state["optimizer"])
        model = {name: spread(held, own[name]) for name, held in state["model"].items()}
        # The keys have been compared already. Only the keys of quantized weights are missing, and
        # those of frozen weights that the model holds already.
        self.model.load_state_dict(model, strict=len(model) == len(own))
        for name, part in state["parts"].items():
            # Some programs also pass the byte counts as a part; the optimizer has restored them.
            if self.parts[name] is not self.optimizer.stats or "stats" not in state["optimizer"]:
                restore_part(self.parts[name], part)
        self.optimizer.worker.write_anchor()


def filler(head: Head, state: dict[str, Any]) -> Callable[[Writer], None]:
    """Returns a function that writes this head and this state to a file.

    Args:
        head: plain data, written as JSON.
        state: plain data and tensors.
    """

    def fill(file: Writer) -> None:
        text = json.dumps(head).encode()
        file.write(len(text).to_bytes(LENGTH, "little"))
        file.write(text)
        try:
            tensor_file.save(state, file)
        except RuntimeError as error:
            # After a failed write torch still tries to end its archive, and raises a second error.
            # The first one gives the reason, such as a full disk.
            if isinstance(error.__context__, OSError):
                raise error.__context__ from None
            raise

    return fill


def head_in(files: RankFiles, file: File) -> Head:
    """Returns a file's header, unverified: the checksum is checked when it is found or loaded."""
    with files.open(file, check=False) as content:
        return head_of(content, file, str(files))


def state_in(files: RankFiles, file: File) -> State:
    """Returns a file's state, without the frozen weights that it has left out."""
    with files.open(file) as content:
        return state_of(content)


def frozen_of(folder: Folder, head: Head) -> State:
    """Returns the frozen weights that a snapshot has left out, by their keys in the model's state.

    Raises:
        SnapshotError: their file is missing or damaged.
    """
    if "frozen" not in head:
        return {}
    for name in files_with(folder, head["frozen"]):
        with suppress(FileNotFoundError), folder.open(name) as content:
            if content is not None:
                return state_of(content)
    raise SnapshotError(
        f"{folder}: the snapshot of step {head['step']} has its frozen weights in a file "
        f"frozen-{head['frozen']}-*.tws, which is missing or damaged. Copy it there from where the "
        "run wrote it, or from another machine of the run"
    )


def head_of(content: Content, file: File, where: str) -> Head:
    """Returns the header from the content of a complete snapshot file.

    Args:
        content: the file's content.
        file: the file that the header must describe.
        where: the folder, for error messages.

    Raises:
        SnapshotError: the content belongs to another file, or is not a snapshot.
    """
    try:
        head = json.loads(content.between(LENGTH, LENGTH + _length(content)))
        parted = head.get("shards", 1), head.get("shard", 0)
        info = File(head["step"], head["N"], head["rank"], *parted)
        contains = info.name
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        info, contains = None, "no snapshot"
    if info != file:
        raise SnapshotError(
            f"{where}: {file.name} contains {contains}, so somebody has renamed or overwritten it. "
            "Restore the folder from a copy, or start a new run in another one"
        )
    return dict(head)


def state_of(content: Content) -> dict[str, Any]:
    """Returns the state from the content of a complete file, without running any code from it."""
    # Many tensors are small, and in an object store each read would be a request.
    file = io.BufferedReader(content.after(LENGTH + _length(content)), BUFFER)
    try:
        state: dict[str, Any] = tensor_file.load(file, with_classes=True)
    except ValueError as error:
        raise SnapshotError(
            f"a snapshot has a valid checksum, but its state cannot be read: {error}"
        ) from error
    return state


def check_head(saved: Head, own: Head, where: str) -> None:
    """Raises a ConfigError if a snapshot is of another version, model or run.

    Args:
        saved: the snapshot's header; only the numbers of workers and of their ranks may differ.
        own: the header that this run would write.
        where: the folder, for error messages.
    """
    way_out = "give the same, or another folder"
    if saved["format"] not in range(1, LAST_ROUND + 1):
        raise ConfigError(
            f"{where} is written in format {saved['format']}, by thinwire {saved['thinwire']}; "
            f"thinwire {own['thinwire']} reads formats 1 to {LAST_ROUND}. Install that "
            "version, or give another folder"
        )
    # Compares each tensor's name, shape, dtype and part; a rank's shard of it may change.
    mine, theirs = (
        {"tensors": [t[:4] for t in unwrapped(head["tensors"])]} for head in (own, saved)
    )
    if (found := mismatch(mine, theirs)) is not None:
        raise ConfigError(
            f"{where} belongs to another model: its {found.name} is {found.theirs}, and this "
            f"model's is {found.mine}; {way_out}"
        )
    ours, its = (
        {"settings": {**head["settings"], "N": None, "shards": None}} for head in (own, saved)
    )
    if (found := mismatch_with_saved(ours, its)) is not None:
        raise ConfigError(
            f"{where} belongs to a run with {found.name} {found.theirs}, but this run has "
            f"{found.mine}; {way_out}"
        )
    if saved["parts"] != own["parts"]:
        raise ConfigError(
            f"{where} holds the parts {saved['parts']}, but resume() was given {own['parts']}; "
            f"{way_out}"
        )


def named_as(own: dict[str, Any], saved: dict[str, Any]) -> dict[str, Any]:
    """Returns a saved state under this model's names, even if one of the two was wrapped.

    Example:
        >>> named_as({"_orig_mod.weight": 0}, {"weight": 1})
        {'_orig_mod.weight': 1}
    """
    if own.keys() == saved.keys():
        return saved
    names = {unwrapped_name(name): name for name in own}
    return {names.get(unwrapped_name(name), name): value for name, value in saved.items()}


def check_model(saved: dict[str, Any], own: dict[str, Any], where: str) -> None:
    """Raises a ConfigError if a snapshot's model has other tensors than this model.

    Args:
        saved: the model's state in the snapshot; the header lists only tensors that rounds change.
        own: the state of this model.
        where: the folder, for error messages.
    """
    for name in [*own, *(saved.keys() - own.keys())]:
        theirs, ours = (_shape(state, name) for state in (saved, own))
        if theirs != ours:
            raise ConfigError(
                f"{where} belongs to another model: its {name!r} is {theirs}, and this model's is "
                f"{ours}; give the same, or another folder"
            )


def _shape(state: dict[str, Any], name: str) -> str:
    value: Any = state.get(name)
    shape = value["shape"] if is_part(value) else getattr(value, "shape", ())
    return str(tuple(shape)) if name in state else "not there"


def _length(content: Content) -> int:
    return int.from_bytes(content.between(0, LENGTH), "little")


@runtime_checkable
class Part(Protocol):
    """Anything whose state goes into a snapshot: a scheduler, a sampler, a scaler."""

    def state_dict(self) -> dict[str, Any]:
        """Returns the object's state, as plain data and tensors."""
        ...

    def load_state_dict(self, state: dict[str, Any]) -> Any:
        """Restores the state that `state_dict` returned."""
        ...


Parts = dict[str, Part | torch.Generator]


def check_parts(parts: Parts) -> None:
    """Raises a ConfigError unless each part has a state of plain data, and can restore it."""
    for name, part in parts.items():
        if not isinstance(part, (Part, torch.Generator)):
            raise ConfigError(
                f"snapshots: {name} is {part!r}; give a torch.Generator, or an object with "
                "state_dict and load_state_dict"
            )
        to_plain(state_of_part(part), name)


def state_of_part(part: Part | torch.Generator) -> Any:
    """Returns a part's state, which may share memory with the part."""
    return part.get_state() if isinstance(part, torch.Generator) else part.state_dict()


def restore_part(part: Part | torch.Generator, state: Any) -> None:
    """Restores a part from the state that `state_of_part` returned for it."""
    if isinstance(part, torch.Generator):
        part.set_state(state)
    else:
        part.load_state_dict(state)


def to_plain(value: Any, where: str, tied: dict[Any, Tensor] | None = None) -> Any:
    """Returns a host copy of `value` that a tensor file can hold.

    Args:
        value: plain data, containers of it, and tensors.
        where: the value's name, for error messages.
        tied: the copies made so far, so that tied weights are copied once; None copies each.

    Raises:
        ConfigError: the value contains something that is neither plain data nor a tensor.

    Example:
        >>> to_plain({"lr": [0.1, 0.2]}, "scheduler")
        {'lr': [0.1, 0.2]}
        >>> to_plain({"hook": print}, "scheduler")
        Traceback (most recent call last):
        ...
        thinwire.errors.ConfigError: snapshots: scheduler['hook'] is a builtin_function_or_method...
    """
    kind = type(value)
    if is_sharded(value):
        return part_of(value)
    if isinstance(value, Tensor):
        if tied is None or kind is not Tensor or value.layout != torch.strided:
            return value.detach().to(host.CPU, copy=True)
        place = value.device, value.data_ptr(), value.dtype, value.shape, value.stride()
        if place not in tied:
            tied[place] = value.detach().to(host.CPU, copy=True)
        return tied[place]
    if isinstance(value, np.generic):
        return value.item()
    if kind in SCALARS:
        return value
    if kind in DICTS:
        return kind({k: to_plain(v, f"{where}[{k!r}]", tied) for k, v in value.items()})
    if kind in (list, tuple, set):
        return kind(to_plain(v, f"{where}[{n}]") for n, v in enumerate(value))
    raise ConfigError(
        f"snapshots: {where} is a {kind.__name__}, which a snapshot cannot hold, because reading "
        "it back could run code from the file. Let its state_dict return plain data and tensors"
    )
