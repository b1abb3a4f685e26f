"""Splits a collated batch: tensors, arrays and lists of samples, in tuples, lists and mappings."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from copy import copy
from typing import Any

import numpy as np
from isal.isal_zlib import crc32
from torch import Tensor

from thinwire.errors import ConfigError
from thinwire.sync.reducer.checksums import checksum_of_tensors

_SCALARS = (str, bytes, int, float, type(None))
_WAY_OUT = "Make a list of micro-batches instead, and give that to run.split() in run.steps()"


def samples_in(batch: Any) -> int:
    """Returns the length that all fields of a batch share; else raises a ConfigError.

    Example:
        >>> samples_in({"x": np.zeros((3, 8)), "names": ["a", "b", "c"], "task": "sum"})
        3
    """
    lengths = set()
    for field in _fields(batch):
        if _has_samples(field):
            lengths.add(len(field))
        elif not isinstance(field, (*_SCALARS, Tensor, np.generic)):
            raise ConfigError(f"run.batches() cannot cut a {type(field).__name__}. {_WAY_OUT}")
    if len(lengths) != 1 or 0 in lengths:
        raise ConfigError(
            "run.batches() cuts all fields of a batch along their first dimension, but that has "
            f"the lengths {sorted(lengths)}. {_WAY_OUT}"
        )
    return lengths.pop()


def select(batch: Any, rows: Sequence[int]) -> Any:
    """Returns a batch of the same structure with only these samples."""
    if isinstance(batch, Mapping):
        part = copy(batch) if isinstance(batch, MutableMapping) else dict(batch)
        for key, field in batch.items():
            part[key] = select(field, rows)
        return part
    if isinstance(batch, list | tuple):
        if _has_samples(batch):
            return type(batch)(batch[row] for row in rows)
        fields = [select(field, rows) for field in batch]
        return type(batch)(*fields) if hasattr(batch, "_fields") else type(batch)(fields)
    return batch[list(rows)] if _has_samples(batch) else batch


def checksum_of_data(data: Any) -> int:
    """Returns a positive checksum that differs if machines have different batches."""
    fields = list(_fields(data))
    tensors = [each for each in fields if isinstance(each, Tensor)]
    # Two kinds of processors may round a transformed image differently, but not its label.
    exact = [each for each in tensors if not each.is_floating_point()]
    plain = [each for each in fields if isinstance(each, (*_SCALARS, list, tuple))]
    arrays = [crc32(e.tobytes()) for e in fields if isinstance(e, np.ndarray) and e.dtype != object]
    coarse = (each.flatten()[:4].bfloat16() for each in tensors[:4])
    return crc32(repr((plain, arrays, checksum_of_tensors(exact or coarse))).encode()) | 1


def _has_samples(field: Any) -> bool:
    if isinstance(field, Tensor | np.ndarray):
        return field.ndim > 0
    is_list = type(field) in (list, tuple) and len(field) > 0
    return is_list and all(isinstance(each, _SCALARS) for each in field)


def _fields(batch: Any) -> Iterator[Any]:
    if isinstance(batch, Mapping | list | tuple) and not _has_samples(batch):
        for field in batch.values() if isinstance(batch, Mapping) else batch:
            yield from _fields(field)
    else:
        yield batch
