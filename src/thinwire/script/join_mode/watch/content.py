"""Describes samples and batches by their content, so that machines can compare them.

Equal indices do not imply equal samples, since two disks may list their files in different orders.
Different positions do not imply different batches either: an `IterableDataset` may yield each batch
several times in a row, so that machines that take turns in reading it get the same data.
"""

from __future__ import annotations

import math
import re
import warnings
import zlib
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, islice
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Subset

from thinwire.base import host
from thinwire.base.global_rngs import HOST_RNGS
from thinwire.base.log import detail
from thinwire.script.join_mode.watch.generators import IsolatedRNGState

PROBED_SAMPLES = 8
PROBED_FIELDS = 4
"""The number of dataset samples that are compared, and of leading fields compared in each."""
TOLERANCE = 0.01
"""Processors and image decoders round differently, so floats may differ by this fraction."""
DIGESTED_BATCHES = 32
"""The number of batches that the machines compare at the start of training."""
DIGEST_ENTRIES = 4096
"""The approximate number of evenly spaced elements per field that a batch's digest covers."""
MAX_FIELDS = 1024
MAX_DEPTH = 6
_EXTENSION = re.compile(r"\.[a-zA-Z]\w{0,6}\Z")
Probe = list[list[float] | None]
"""For each field, a number for each probed sample; None for a field that is random."""


def _fields(value: Any, depth: int = 0) -> Iterator[Any]:
    """Yields the arrays, texts and other objects in a sample or a batch."""
    is_sequence = isinstance(value, list | tuple)
    if is_sequence and value and all(type(item) is int for item in value):
        yield repr(value)  # Tokens are one field, however many there are.
    elif (is_sequence or isinstance(value, Mapping)) and depth < MAX_DEPTH:
        for item in value if is_sequence else value.values():
            yield from _fields(item, depth + 1)
    else:
        yield value


def tensors_of(batch: Any) -> list[Tensor]:
    """Returns the plain tensors of a batch that have at least one dimension."""
    fields = [field for field in islice(_fields(batch), MAX_FIELDS) if type(field) is Tensor]
    return [t for t in fields if t.layout == torch.strided and not t.is_nested and t.dim()]


def _entries(field: Any) -> np.ndarray[Any, Any] | None:
    """Returns evenly spaced elements of a field as a vector; None if its type is unsupported."""
    # `| 1` makes a stride odd: never 0, and not aligned with rows whose length is a power of two.
    if isinstance(field, Tensor):
        if field.layout != torch.strided or field.is_nested or field.is_quantized or field.is_meta:
            return None
        sample = field.detach().reshape(-1)[:: field.numel() // DIGEST_ENTRIES | 1].to(host.CPU)
        return (sample.float() if sample.is_floating_point() else sample).numpy(force=True)
    if field is None or isinstance(field, str | bytes | int):
        return np.array([zlib.crc32(ascii(field).encode())], np.int64)
    if isinstance(field, float) or hasattr(type(field), "__array_interface__"):
        array = np.asarray(field).reshape(-1)
        return None if array.dtype.hasobject else array[:: len(array) // DIGEST_ENTRIES | 1]
    return None


def digest_of(batch: Any) -> int:
    """Returns a checksum of a batch's content; 0 if any of its fields cannot be read.

    Example:
        >>> digest_of([{"prompt": "a"}]) == digest_of([{"prompt": "a"}]) != digest_of(["b"])
        True
        >>> digest_of((object(), 1))
        0
    """
    total = 0
    for field in islice(_fields(batch), MAX_FIELDS):
        entries = _entries(field)
        if entries is None:
            return 0
        total = zlib.crc32(entries.tobytes(), total)
    return total | 1  # Never 0, which means unreadable.


def summary_of(batch: Any) -> Probe:
    """Describes a batch's leading fields like a probe of one sample."""
    return [[_field_summary(field)] for field in islice(_fields(batch), PROBED_FIELDS)]


def samples_in(batch: Any, batch_size: int) -> int:
    """Returns the number of samples in a collated batch.

    That is the longest first dimension among the batch's leading tensors, if it is above 1 and
    below `batch_size`, as in an epoch's last batch. Otherwise it is `batch_size`.
    """
    fields = islice(_fields(batch), PROBED_FIELDS)
    lengths = [field.size(0) for field in fields if isinstance(field, Tensor) and field.dim()]
    # A collator may pack all samples into one row.
    longest = max(lengths, default=0)
    return longest if 1 < longest < batch_size else batch_size


def _field_summary(field: Any) -> float:
    """Returns an int checksum for a discrete field, or the L1 norm as a float for any other."""
    if isinstance(field, str):
        field = _file_name(field)  # Each machine may keep its files in another folder.
    entries = _entries(field)
    if entries is None or not len(entries):
        return 0
    if entries.dtype.kind in "fc" or entries.dtype == np.uint8:
        sizes = np.abs(entries[np.isfinite(entries)]).astype(np.float64)
        return float(f"{sizes.sum():.5g}")
    if entries.dtype == np.int32:  # On Windows, NumPy uses int32 where Linux has int64.
        entries = entries.astype(np.int64)
    return zlib.crc32(entries.tobytes())


def _file_name(text: str) -> str:
    r"""Returns the last component of a POSIX or Windows path.

    Example:
        >>> _file_name("data/cats/1.jpg"), _file_name(r"D:\data/cats\1.jpg"), _file_name(r"x^\pi")
        ('1.jpg', '1.jpg', 'x^\\pi')
    """
    last = text.rpartition("/")[2]
    return last.rpartition("\\")[2] if _EXTENSION.search(last[-8:]) else last


def order_of_files(dataset: Any) -> list[int]:
    """Returns two checksums of a dataset's file names: one ignores their order, and one does not.

    The names come from a dataset attribute that holds, for each sample, a path or a tuple that
    starts with a path. If the dataset has no such attribute, the result is empty.
    """
    while isinstance(dataset, Subset):
        dataset = dataset.dataset
    for items in getattr(dataset, "__dict__", {}).values():
        if type(items) not in (list, tuple) or not items:
            continue
        paths = (item[0] if type(item) in (list, tuple) and item else item for item in items)
        first = next(paths)
        if isinstance(first, str | PurePath) and _EXTENSION.search(str(first)[-8:]):
            names = (_file_name(str(path)) for path in chain([first], paths))
            checksums = np.array([zlib.crc32(ascii(name).encode()) for name in names], np.int64)
            return [int(checksums.sum()), zlib.crc32(checksums.tobytes())]
    return []


class _ProbedDataset:
    """Wraps a dataset to load each sample under a fixed RNG state, as one number per field."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset

    def __getitem__(self, index: int) -> list[float]:
        # Seed each of the host's RNGs with the index, so that all machines augment a sample alike.
        with IsolatedRNGState(seeds=[index] * len(HOST_RNGS)).active():
            return list(map(_field_summary, islice(_fields(self._dataset[index]), PROBED_FIELDS)))


def probe_dataset(dataset: Any, workers: int, context: Any) -> Probe:
    """Loads a few samples twice, and describes the fields that were equal both times.

    The arguments are a loader's `dataset`, `num_workers` and `multiprocessing_context`.
    """
    try:
        last = len(dataset) - 1
        indices = sorted({last * n // (PROBED_SAMPLES - 1) for n in range(PROBED_SAMPLES)})
        # A dataset may open its files on first access. If it has workers, a worker must do that.
        loader: Any = DataLoader(
            _ProbedDataset(dataset),  # type: ignore[arg-type]
            batch_size=None,
            sampler=2 * indices,
            num_workers=min(1, workers),
            multiprocessing_context=context,
            generator=torch.Generator(),
        )
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            rows = list(loader)
    except Exception as error:  # The dataset may need non-integer keys, or a worker's setup.
        detail("the content of the training data is not compared: %r", error)
        return []
    half = len(indices)
    columns = (list(column) for column in zip(*rows, strict=False))
    # A column has one field's values from the first load, and then from the second.
    return [values[:half] if values[:half] == values[half:] else None for values in columns]


def differing_samples(own: Probe, other: Probe) -> tuple[int, int]:
    """Returns how many of the probed samples differ, and how many were compared.

    Example:
        >>> differing_samples([[1.0, 2.0], [7, 8], None], [[1.001, 2.0], [7, 9], [0, 0]])
        (1, 2)
    """
    fields = [(a, b) for a, b in zip(own, other, strict=False) if a and b and len(a) == len(b)]
    differs = [[not _is_same(x, y) for x, y in zip(a, b, strict=True)] for a, b in fields]
    samples = [any(flags) for flags in zip(*differs, strict=False)]
    return sum(samples), len(samples)


def _is_same(first: float, second: float) -> bool:
    if isinstance(first, int):
        return first == second
    return math.isclose(first, second, rel_tol=TOLERANCE)


def are_same_batches(own: Sequence[int], other: Sequence[int], min_batches: int) -> bool:
    """Returns whether two machines' digests are nearly all equal, step by step.

    Args:
        own: the digests of this machine's first batches.
        other: the digests of the other machine's first batches.
        min_batches: how many distinct batches must be equal. A constant batch may be a placeholder.
    """
    pairs = list(zip(own, other, strict=False))
    equal = [first for first, second in pairs if first and first == second]
    return len(set(equal)) >= min_batches and len(equal) >= 0.9 * len(pairs)
