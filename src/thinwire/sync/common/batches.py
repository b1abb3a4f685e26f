"""Reads a collated batch: tensors, arrays and lists of samples, in tuples, lists and mappings."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from isal.isal_zlib import crc32
from torch import Tensor

from thinwire.sync.reducer.checksums import checksum_of_tensors

SCALARS = (str, bytes, int, float, type(None))


def checksum_of_data(data: Any) -> int:
    """Returns a positive checksum that differs if machines have different batches."""
    fields = list(_fields(data))
    tensors = [field for field in fields if isinstance(field, Tensor)]
    # Two kinds of processors may round a transformed image differently, but not its label.
    exact = [tensor for tensor in tensors if not tensor.is_floating_point()]
    plain = [field for field in fields if isinstance(field, (*SCALARS, list, tuple))]
    arrays = [crc32(e.tobytes()) for e in fields if isinstance(e, np.ndarray) and e.dtype != object]
    # If all tensors are floating-point, a few elements at low precision stand in for them.
    coarse = (tensor.flatten()[:4].bfloat16() for tensor in tensors[:4])
    return crc32(repr((plain, arrays, checksum_of_tensors(exact or coarse))).encode()) | 1


def is_list_of_scalars(field: Any) -> bool:
    """Returns whether a field is a list of numbers or strings, with one for each sample."""
    is_list = type(field) in (list, tuple) and len(field) > 0
    return is_list and all(isinstance(item, SCALARS) for item in field)


def _fields(batch: Any) -> Iterator[Any]:
    if isinstance(batch, Mapping | list | tuple) and not is_list_of_scalars(batch):
        for field in batch.values() if isinstance(batch, Mapping) else batch:
            yield from _fields(field)
    else:
        yield batch
