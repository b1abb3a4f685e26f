"""Writes and reads nested plain data with tensors, without a pickle.

    8 bytes   `MAGIC`
    8 bytes   the length of the outline, little-endian
    outline   JSON: the dtype, shape and order of axes of each tensor, and the value
    4 bytes   the outline's CRC-32
    then      for each tensor its raw elements, and their CRC-32

In the outline, every value but a JSON scalar is a list that begins with its kind, such as
["tuple", 0.9, 0.999] or ["tensor", 3]. safetensors has no nesting, and cannot write to a stream.
"""

from __future__ import annotations

import io
import json
import math
import pickle
from base64 import b64decode, b64encode
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from typing import IO, Any, Protocol
from zipfile import BadZipFile

import numpy as np
import torch
from isal.isal_zlib import crc32
from torch import Tensor, nn

from thinwire.base import host, piecewise, torch_archive
from thinwire.base.private_apis.torch import STATE_METADATA, sparse_parts
from thinwire.base.torch_archive import UnknownClass, named, read_into, sparse_tensor

__all__ = ["UnknownClass", "assemble", "describe", "is_tensor_file", "load", "raw_pieces", "save"]

MAGIC = b"thinTns1"
_SEQUENCES = {kind.__name__: kind for kind in (list, tuple, set, torch.Size)}
_MAPPINGS: dict[str, Any] = {kind.__name__: kind for kind in (dict, OrderedDict, Counter)}
_FACTORIES: dict[str | None, Any] = {
    None: None,
    **{kind.__name__: kind for kind in (dict, list, set, int, float)},
}
"""The `default_factory` values that a saved `defaultdict` may have, by name."""
_OTHERS: dict[str, Callable[..., Any]] = {
    "bytes": b64decode,
    "defaultdict": lambda factory, items: defaultdict(_FACTORIES[factory], items),
    "ndarray": lambda dtype, shape, data: np.frombuffer(data, dtype).reshape(shape).copy(),
    "complex": complex,
    "device": torch.device,
    "dtype": lambda name: named(torch.dtype, name),
    "sparse": sparse_tensor,
}
_DAMAGE = (
    ArithmeticError, AttributeError, BadZipFile, EOFError, LookupError, MemoryError, RuntimeError,
    TypeError, pickle.UnpicklingError,
)  # fmt: skip


class Sink(Protocol):
    """An open file."""

    def write(self, data: Any, /) -> object: ...


def save(value: Any, file: Sink) -> None:
    """Writes a value to a file; uses `torch.save` if it holds other classes, such as a DTensor.

    Example:
        >>> save({0: (torch.ones(2), "a")}, file := io.BytesIO())
        >>> load(file)
        {0: (tensor([1., 1.]), 'a')}
    """
    try:
        text, tensors = describe(value)
    except UnknownClass:
        torch.save(value, file)  # type: ignore[arg-type]
        return
    file.write(MAGIC + len(text).to_bytes(8, "little") + text + crc32(text).to_bytes(4, "little"))
    for tensor in tensors:
        checksum = 0
        for data in raw_pieces(tensor):
            checksum = crc32(data, checksum)
            file.write(data)
        file.write(checksum.to_bytes(4, "little"))


def describe(value: Any) -> tuple[bytes, list[Tensor]]:
    """Returns a value's outline, and its tensors. Raises an `UnknownClass` unless it is plain."""
    tensors: dict[Tensor, int] = {}
    outline = _outline(value, tensors)
    described = [[str(t.dtype), t.shape, _axes(t)] for t in tensors]
    return json.dumps([described, outline], separators=(",", ":")).encode(), list(tensors)


def raw_pieces(tensor: Tensor) -> Iterator[memoryview]:
    """Yields the bytes of a tensor on any device, with its axes in the outline's order."""
    for piece in piecewise.pieces(tensor.permute(_axes(tensor))) if tensor.numel() else ():
        # Not through pinned memory, which torch never gives back.
        dense = piece.to(host.CPU).resolve_conj().resolve_neg().contiguous()
        yield host.bytes_of(dense.as_strided((dense.numel(),), (1,)))


def assemble(text: bytes, read: Callable[[torch.dtype, list[int], list[int]], Tensor]) -> Any:
    """Undoes `describe`. `read` returns each tensor, given its dtype, shape and order of axes."""
    described, outline = json.loads(text)
    return _filled(
        outline, [read(named(torch.dtype, d), shape, axes) for d, shape, axes in described]
    )


def is_plain(value: Any) -> bool:
    """Returns whether `save` writes a value without a pickle."""
    try:
        _outline(value, {})
    except UnknownClass:
        return False
    return True


def _axes(tensor: Tensor) -> list[int]:
    """Returns the axes in their order in memory, which a fused optimizer's state must keep."""
    axes = range(tensor.dim())
    return list(axes) if tensor.is_contiguous() else sorted(axes, key=tensor.stride, reverse=True)


def _outline(value: Any, tensors: dict[Tensor, int]) -> Any:
    """Converts a value to its JSON outline, and numbers its tensors in `tensors`."""
    if isinstance(value, np.generic):
        value = value.item()
    kind = type(value)
    if value is None or kind in (bool, int, float, str):
        return value
    name = kind.__name__
    inside: Any
    if kind in (Tensor, nn.Parameter) and not (value.is_quantized or value.is_meta):
        if value.layout == torch.strided:
            return ["tensor", tensors.setdefault(value, len(tensors))]
        name = "sparse"
        inside = [str(value.layout), sparse_parts(value), value.shape]
    elif kind in _SEQUENCES.values():
        inside = value
    elif kind in _MAPPINGS.values():
        inside = [
            getattr(value, STATE_METADATA, None),
            *(each for item in value.items() for each in item),
        ]
    elif kind is defaultdict and value.default_factory in _FACTORIES.values():
        inside = [getattr(value.default_factory, "__name__", None), dict(value)]
    elif kind is np.ndarray and value.dtype.kind in "biufcSU" and value.itemsize:
        inside = [value.dtype.str, value.shape, value.tobytes()]
    elif kind is bytes:
        inside = [b64encode(value).decode()]
    elif kind in (complex, torch.device, torch.dtype):
        inside = [str(value)]
    else:
        raise UnknownClass(f"it holds a {name}")
    return [name, *(_outline(each, tensors) for each in inside)]


def _filled(outline: Any, tensors: list[Tensor]) -> Any:
    if not isinstance(outline, list):
        return outline
    name, *inside = (_filled(each, tensors) for each in outline)
    if name == "tensor":
        return tensors[inside[0]]
    if name in _SEQUENCES:
        return _SEQUENCES[name](inside)
    if name not in _MAPPINGS:
        return _OTHERS[name](*inside)
    mapping = _MAPPINGS[name](dict(zip(inside[1::2], inside[2::2], strict=True)))
    if inside[0] is not None:
        vars(mapping)[STATE_METADATA] = inside[0]
    return mapping


def is_tensor_file(file: IO[bytes]) -> bool:
    """Returns whether a file begins with `MAGIC`; False for an archive of `torch.save`."""
    file.seek(0)
    return file.read(len(MAGIC)) == MAGIC


def load(file: IO[bytes], with_values: bool = True, with_classes: bool = False) -> Any:
    """Loads a value written by `save` or `torch.save`, with its tensors on the host.

    Args:
        file: a seekable file, which is read from its start.
        with_values: if False, tensors stay unread, on the meta device, where that is possible.
        with_classes: whether an archive may hold classes that torch's `weights_only` allows.

    Raises:
        ValueError: the file is damaged; an `UnknownClass` if it holds a class that is not allowed.
    """
    try:
        size = file.seek(0, io.SEEK_END)
        if not is_tensor_file(file):
            return torch_archive.load(file, with_values, with_classes)
        text = file.read(min(size, int.from_bytes(file.read(8), "little")))
        _check(text, file)
        described, outline = json.loads(text)
        nbytes = (named(torch.dtype, d).itemsize * math.prod(shape) for d, shape, _ in described)
        if file.tell() + sum(abs(each) + 4 for each in nbytes) != size:
            raise ValueError("it is cut short, or has another size than its tensors")
        return _filled(outline, [_read(file, with_values, *each) for each in described])
    except _DAMAGE as error:
        raise ValueError(f"it is damaged: {error}") from error


def _read(
    file: IO[bytes], with_values: bool, dtype: str, shape: list[int], axes: list[int]
) -> Tensor:
    device = host.CPU if with_values else "meta"
    tensor = torch.empty_permuted(shape, axes, dtype=named(torch.dtype, dtype), device=device)
    if with_values:
        data = host.bytes_of(tensor.as_strided((tensor.numel(),), (1,)))
        read_into(file, data)
        _check(data, file)
    return tensor


def _check(data: host.Bytes, file: IO[bytes]) -> None:
    if crc32(data).to_bytes(4, "little") != file.read(4):
        raise ValueError("a checksum is wrong")
