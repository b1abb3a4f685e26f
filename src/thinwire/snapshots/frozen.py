"""Stores frozen weights once per snapshot folder, in a file that is named after their checksum.

With adapters they are nearly all of a model. Quantized weights are not stored: only their own
library can load them, and the program that resumes has done so. Snapshots hold their checksums.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from hashlib import sha256
from typing import Any

from torch import Tensor, nn

from thinwire.base import piecewise
from thinwire.base.flat import unwrapped_name
from thinwire.base.private_apis.torch import is_sharded, own_buffers, own_modules
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.site import local, span_of
from thinwire.local_steps.worker.writes import is_quantized
from thinwire.snapshots.folder import Folder

APART = 1 << 20
"""Frozen weights of more bytes than this get a file of their own."""
NAME = re.compile(r"frozen-([0-9a-f]{16})-rank-(\d+\.\d+)\.tws")


def quantized_keys(model: nn.Module, keys: Iterable[str]) -> set[str]:
    """Returns the state dict keys, among `keys`, that belong to quantized weights.

    These are the weights, and the extra state that their libraries save in the same module.
    """
    found: set[str] = set()
    keys = list(keys)
    for prefix, module in model.named_modules(remove_duplicate=False):
        own = dict(module.named_parameters(recurse=False))
        if not any(map(is_quantized, own.values())):
            continue
        start = unwrapped_name(f"{prefix}.") if prefix else ""
        plain = {name for name, p in own.items() if not is_quantized(p)}
        plain |= {*own_buffers(module), *own_modules(module)}
        for key in keys:
            name = unwrapped_name(key)
            if name.startswith(start) and name[len(start) :].partition(".")[0] not in plain:
                found.add(key)
    return found


def check_quantized(saved: Mapping[str, str], own: Mapping[str, str], where: str) -> None:
    """Raises a ConfigError if a snapshot was taken with other quantized weights."""
    for name in (*saved, *own):
        if saved.get(name) != own.get(name):
            raise ConfigError(
                f"{where} belongs to another model: its quantized weight {name!r} differs from "
                "this model's. Load the same base with the same quantization, or give another "
                "folder"
            )


def frozen_in(model: nn.Module, state: Mapping[str, Any], trained: Iterable[Tensor]) -> list[str]:
    """Returns the keys of a model's state that hold frozen parameters, if these are large."""
    moved = {id(p) for p in trained}
    named = model.named_parameters(remove_duplicate=False)
    frozen = {unwrapped_name(n) for n, p in named if not p.requires_grad and id(p) not in moved}
    keys = [key for key in state if unwrapped_name(key) in frozen]
    return (
        keys if sum(state[key].numel() * state[key].element_size() for key in keys) > APART else []
    )


def digest_of(frozen: Mapping[str, Tensor]) -> str:
    """Returns a hash of the names, the layout and the values of this rank's shards of tensors."""
    facts = [
        [unwrapped_name(name), list(t.shape), str(t.dtype), span_of(t) if is_sharded(t) else None]
        for name, t in frozen.items()
    ]
    sums = [piecewise.checksum(local(t)) for t in frozen.values()]
    return sha256(json.dumps([facts, sums]).encode()).hexdigest()[:16]


def files_with(folder: Folder, digest: str) -> list[str]:
    """Returns the files that hold frozen weights with this hash; several ranks may write one."""
    return sorted(n for n in folder.names() if (m := NAME.fullmatch(n)) and m[1] == digest)


def file_of(digest: str, rank: int, shard: int) -> str:
    """Returns the name under which a rank writes frozen weights with this hash."""
    return f"frozen-{digest}-rank-{rank}.{shard}.tws"


def remove_unused(folder: Folder, rank: int, shard: int, used: Callable[[], set[str]]) -> None:
    """Removes this rank's files that another rank has written too, or that no snapshot needs.

    Args:
        folder: the snapshot folder.
        rank: this worker's rank.
        shard: this rank's number in its site.
        used: returns the hashes that existing snapshots and the next snapshot refer to.
    """
    found = [m for name in sorted(folder.names()) if (m := NAME.fullmatch(name))]
    own = [m for m in found if m[2] == f"{rank}.{shard}"]
    needed = used() if len(own) > 1 else {m[1] for m in own}
    for file in own:
        first = next(m for m in found if m[1] == file[1])
        if first is not file or file[1] not in needed:
            with suppress(OSError):  # It only takes room, and the next snapshot tries again.
                folder.remove(file[0])
