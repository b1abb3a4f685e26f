"""Reads the archives of `torch.save` that earlier releases have stored, without torch's unpickler.

`torch.load(weights_only=True)` can be made to run code before torch 2.6 (CVE-2025-32434), and to
corrupt memory before 2.10 (CVE-2026-24747). Here a pickle can only build plain containers and
records of what it would have called. Tensors are made from those afterwards, with checked bounds.
"""

from __future__ import annotations

import io
import pickle
import shutil
import tempfile
from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import IO, Any, NamedTuple
from zipfile import ZIP_STORED, ZipFile

import torch
from torch import Tensor, nn

from thinwire.base import host
from thinwire.base.private_apis.torch import STATE_METADATA

FIRST_SAFE_TORCH = "2.10"
PIECE = 1 << 24
"""The number of bytes that are read at a time."""
_STORAGES = {
    "Double": torch.float64, "Float": torch.float32, "Half": torch.float16,
    "BFloat16": torch.bfloat16, "Long": torch.int64, "Int": torch.int32, "Short": torch.int16,
    "Char": torch.int8, "Byte": torch.uint8, "Bool": torch.bool, "Untyped": torch.uint8,
    "ComplexFloat": torch.complex64, "ComplexDouble": torch.complex128,
    "QInt8": torch.int8, "QUInt8": torch.uint8, "QInt32": torch.int32,
}  # fmt: skip
_PLAIN: dict[str, Callable[..., Any]] = {
    "collections.OrderedDict": OrderedDict,
    "collections.Counter": Counter,
    "__builtin__.set": set,
    "__builtin__.complex": complex,
    "__builtin__.bytes": lambda: b"",
    "_codecs.encode": lambda text, _: str.encode(text, "latin1"),
    "torch.Size": torch.Size,
    "torch.device": torch.device,
}


class UnknownClass(ValueError):
    """A value is neither plain data nor a plain tensor."""


def named(kind: type, name: str) -> Any:
    """Returns the dtype or layout with a name such as "torch.float32"."""
    found = vars(torch).get(name.removeprefix("torch."))
    if not isinstance(found, kind):
        raise UnknownClass(f"it names {name!r}")
    return found


def sparse_tensor(layout: str, parts: list[Tensor], shape: list[int]) -> Tensor:
    """Builds a sparse tensor from its indices and values; invalid indices raise an error."""
    checks = not parts[-1].is_meta
    make: Any = torch.sparse_coo_tensor
    options: dict[str, Any] = {"device": parts[-1].device, "check_invariants": checks}
    if named(torch.layout, layout) != torch.sparse_coo:
        make = torch.sparse_compressed_tensor
        options["layout"] = named(torch.layout, layout)
    made: Tensor = make(*parts, shape, **options)
    return made


class _Storage(NamedTuple):
    file: str
    dtype: torch.dtype


class _Call:
    """A record of a call that a pickle requests. Each global gets an inert subclass of its name."""

    __slots__ = ("arguments",)
    arguments: tuple[Any, ...]

    def __new__(cls, *arguments: Any) -> _Call:
        package, _, name = cls.__name__.rpartition(".")
        if package in ("torch", "torch.storage") or name == "Parameter":
            raise pickle.UnpicklingError(f"it calls {cls.__name__}, which torch.save never does")
        call = super().__new__(cls)
        call.arguments = arguments
        return call

    def __setitem__(self, *_: Any) -> None:
        name = type(self).__name__
        if name.startswith("torch."):
            raise pickle.UnpicklingError("it has an item assignment, which torch.save never makes")
        raise UnknownClass(f"it names {name!r}")

    def __setstate__(self, _: Any) -> None:
        if type(self).__name__.startswith(("torch._utils.", "torch._tensor.")):
            raise pickle.UnpicklingError("it changes a tensor, which torch.save never does")


class _Unpickler(pickle.Unpickler):
    """An unpickler that imports nothing, and hands out no object that outlives the load."""

    def __init__(self, archive: ZipFile) -> None:
        (name,) = (each for each in archive.namelist() if each.endswith("/data.pkl"))
        super().__init__(io.BytesIO(archive.read(name)))
        self._archive = archive
        self._folder = name.removesuffix(".pkl")

    def find_class(self, module: str, name: str) -> Any:
        if (make := _PLAIN.get(f"{module}.{name}")) is not None:
            return lambda *arguments: make(*arguments)  # noqa: PLW0108
        return type(f"{module}.{name}", (_Call,), {"__slots__": ()})

    def persistent_load(self, saved: Any) -> _Storage:
        _, kind, key, _, entries = saved
        dtype = _STORAGES[kind.__name__.rpartition(".")[2].removesuffix("Storage")]
        file = f"{self._folder}/{key}"
        if self._archive.getinfo(file).file_size != entries * dtype.itemsize:
            raise ValueError(f"{file} has another size than its tensor")
        return _Storage(file, dtype)


class _Builder:
    """Replaces the records of calls by tensors."""

    def __init__(self, archive: ZipFile, with_values: bool) -> None:
        self._archive = archive
        self._device = host.CPU if with_values else torch.device("meta")
        self._storages: dict[str, Tensor] = {}
        self._built: dict[int, Any] = {}

    def build(self, value: Any) -> Any:
        if id(value) not in self._built:
            self._built[id(value)] = self._build(value)
        return self._built[id(value)]

    def _build(self, value: Any) -> Any:
        kind = type(value)
        if isinstance(value, _Call):
            return self._call(kind.__name__, *map(self.build, value.arguments))
        if isinstance(value, type):
            return named(torch.dtype, value.__name__)
        if kind in (dict, OrderedDict, Counter):
            made = kind({self.build(k): self.build(v) for k, v in kind.items(value)})
            if hasattr(value, STATE_METADATA):
                vars(made)[STATE_METADATA] = self.build(vars(value)[STATE_METADATA])
            return made
        if callable(value):
            raise UnknownClass("it holds a class")
        return kind(map(self.build, value)) if kind in (list, tuple, set) else value

    def _call(self, name: str, *given: Any) -> Any:
        function = name.removeprefix("torch._utils._rebuild_")
        if function in ("tensor_v2", "tensor_v3"):
            storage, offset, shape, strides = given[:4]
            raw = self._read(storage.file)
            dtype = given[6] if function == "tensor_v3" else storage.dtype
            return _view(raw, dtype, offset, shape, strides)
        if function in ("parameter", "parameter_with_state"):
            return nn.Parameter(given[0], given[1])
        if function == "sparse_tensor":
            layout, data = given
            parts = [each for each in data if isinstance(each, Tensor)]
            return sparse_tensor(layout, parts, data[len(parts)])
        if name == "torch.serialization._get_layout":
            return given[0]
        raise UnknownClass(f"it names {name!r}")

    def _read(self, file: str) -> Tensor:
        if file not in self._storages:
            size = self._archive.getinfo(file).file_size
            raw = self._storages[file] = torch.empty(size, dtype=torch.uint8, device=self._device)
            if not raw.is_meta:
                with self._archive.open(file) as opened:
                    read_into(opened, raw.numpy().data)
        return self._storages[file]


def read_into(file: IO[bytes], place: memoryview) -> None:
    """Fills `place` from a file in pieces; raises an EOFError if the file is too short."""
    done = 0
    while done < len(place):
        piece = file.read(min(PIECE, len(place) - done))
        if not piece:
            raise EOFError("it is cut short")
        place[done : done + len(piece)] = piece
        done += len(piece)


def _view(raw: Tensor, dtype: torch.dtype, offset: int, shape: Any, strides: Any) -> Tensor:
    if 0 in shape:
        return torch.empty(shape, dtype=dtype, device=raw.device)
    last = offset + sum((n - 1) * stride for n, stride in zip(shape, strides, strict=True))
    if min([offset, *shape, *strides]) < 0 or (last + 1) * dtype.itemsize > len(raw):
        raise ValueError("a tensor reaches beyond its storage")
    return raw.view(dtype).as_strided(shape, strides, offset)


def load(file: IO[bytes], with_values: bool, with_classes: bool) -> Any:
    """Loads a `torch.save` archive; see `tensor_file.load` for the arguments."""
    size = file.seek(0, io.SEEK_END)
    with ZipFile(file) as archive:
        members = archive.infolist()
        is_packed = any(each.compress_type != ZIP_STORED for each in members)
        if is_packed or sum(each.file_size for each in members) > size:
            raise ValueError("it is compressed, which torch.save never does")
        recorded = _Unpickler(archive).load()
        try:
            return _Builder(archive, with_values).build(recorded)
        except UnknownClass as error:
            if not with_classes:
                raise
            unknown = str(error)
        try:
            if torch.__version__ >= FIRST_SAFE_TORCH:
                file.seek(0)
                return torch.load(file, map_location="cpu", weights_only=True)
            return _load_checked(archive)
        except pickle.UnpicklingError as error:
            raise UnknownClass(
                f"{unknown}, which torch does not allow among weights. If you trust the file, "
                "call torch.serialization.add_safe_globals with that class"
            ) from error


def _load_checked(archive: ZipFile) -> Any:
    """Lets an older torch read an archive that `_Unpickler` has accepted.

    That rules out what the advisories describe: a file of the legacy format, items that are set
    on a tensor, and a storage of another size. torch gets a new archive, since its own reader
    might find other members in a crafted one.
    """
    names = set(archive.namelist())
    if len({name.lower() for name in names}) < len(archive.namelist()):
        raise ValueError("it has two members of one name")
    with tempfile.TemporaryFile() as file:
        with ZipFile(file, "w") as copy:
            # With this member, torch would take it for a TorchScript program.
            for name in sorted(n for n in names if not n.lower().endswith("constants.pkl")):
                with archive.open(name) as source, copy.open(name, "w", force_zip64=True) as target:
                    shutil.copyfileobj(source, target, PIECE)
        file.seek(0)
        return torch.load(file, map_location="cpu", weights_only=True)
