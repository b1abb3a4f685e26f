"""Finds the axis along which each field of a batch has its samples, and slices the batch along it.

The user's `dim` always applies. Without it, tensors are cut along their first dimension, and that
guess is checked against the loader's batch size, and against the model's sequence layers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from copy import copy
from functools import partial
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import default_collate

from thinwire.base.warning import warn_once
from thinwire.errors import ConfigError
from thinwire.sync.common.batches import SCALARS, is_list_of_scalars

Axis = int | Literal["list"]
Dim = Axis | Sequence["Dim | None"] | Mapping[Any, "Dim | None"]
"""The `dim` of `Run.batches`: one axis for all fields, or a container with one for each field."""
Path = tuple[Any, ...]
"""The keys and indices that lead from a batch to one of its fields."""

MAX_CHANNELS = 4
"""A 3-D tensor whose first dimension is at most this long may be a single image."""
MAX_ALIKE_FIELDS = 4
"""A longer list of similar tensors more likely holds samples than fields."""
CHECKED_BATCHES = 2
"""The number of a program's batches in which the model's sequence layers are checked."""
USE_SPLIT = "Make a list of micro-batches instead, and give that to run.split() in run.steps()"
NAME_DIM = (
    "Name the dimension of the samples, as in run.batches(loader, dim=1), or one for each field, "
    "as in dim=(1, 0)"
)
NAME_LIST = (
    'Pass dim="list" to run.batches() if each element of the list is a sample, and dim=0 if each '
    "is a field"
)


class Field(NamedTuple):
    """A tensor, an array or a list that has one element for each sample along `axis`."""

    path: Path
    value: Any
    axis: Axis

    @property
    def samples(self) -> int:
        return len(self.value) if self.axis == "list" else int(self.value.shape[self.axis])

    @property
    def shape(self) -> tuple[int, ...]:
        return (len(self.value),) if self.axis == "list" else tuple(self.value.shape)


class BatchLayout:
    """The sample axes of one loader's batches.

    Args:
        loader: the loader, which may tell its batch size.
        dim: the user's axes; None if they are to be found.
        is_strict: whether a wrong axis raises an error. A loop that cannot have other machines only
            gets a warning.
    """

    def __init__(self, loader: Any, dim: Dim | None, is_strict: bool) -> None:
        self._dim = dim
        self._is_strict = is_strict
        self._loader = unwrapped_loader(loader)
        self._sizes = _loader_batch_sizes(self._loader)
        # For each list of similar values: whether they are samples. The first batch decides.
        self._holds_samples: dict[Path, bool] = {}
        self._has_warned = False

    def find_fields(self, batch: Any) -> list[Field]:
        """Returns the fields to cut, which all have the same number of samples.

        Raises:
            ConfigError: the batch cannot be cut, or not along these axes.
        """
        fields = list(self._fields(batch, (), self._dim))
        lengths = {field.samples for field in fields}
        if len(lengths) != 1 or 0 in lengths:
            where = "their first dimension" if self._dim is None else f"dim={self._dim!r}"
            raise ConfigError(
                f"run.batches() cuts the fields of a batch along {where}, but there they have the "
                f'lengths {sorted(lengths)}. {NAME_DIM}. A list of samples needs dim="list"'
            )
        if self._dim is None and self._sizes and not lengths & self._sizes:
            self._check_other_size(fields)
        return fields

    @contextmanager
    def checking(
        self, models: Iterable[nn.Module], fields: Sequence[Field], samples: int
    ) -> Iterator[None]:
        """Checks during a block that no sequence layer treats the cut axis as its time axis.

        Args:
            models: the modules that may have such layers.
            fields: the fields of the whole batch.
            samples: the number of samples in this machine's share.
        """
        with ExitStack() as hooks:
            if self._dim is None and fields[0].samples > 1:
                shapes = {(samples, field.shape[1]) for field in fields if len(field.shape) > 1}
                check = partial(self._check_layer, shapes)
                for layer in (module for model in models for module in model.modules()):
                    if isinstance(layer, nn.RNNBase | nn.MultiheadAttention):
                        hooks.enter_context(layer.register_forward_pre_hook(check))
            yield

    def _fields(self, value: Any, path: Path, dim: Dim | None) -> Iterator[Field]:
        """Yields the fields in `value`, which lies at `path` in the batch. `dim` applies to it."""
        if isinstance(dim, Mapping | list | tuple):
            for key, field_dim in _dims_by_key(value, dim):
                if field_dim is not None:
                    yield from self._fields(value[key], (*path, key), field_dim)
        elif isinstance(value, Tensor | np.ndarray):
            if value.ndim:
                # Labels and lengths have no time axis, so their samples are along axis 0.
                axis = dim if isinstance(dim, int) and -value.ndim <= dim < value.ndim else 0
                yield Field(path, value, axis)
        elif is_list_of_scalars(value) or self._is_list_of_samples(value, path, dim):
            yield Field(path, value, "list")
        elif isinstance(value, Mapping | list | tuple):
            for key in _container_keys(value):
                yield from self._fields(value[key], (*path, key), dim)
        elif not isinstance(value, (*SCALARS, np.generic)):
            raise ConfigError(f"run.batches() cannot cut a {type(value).__name__}. {USE_SPLIT}")

    def _is_list_of_samples(self, value: Any, path: Path, dim: Dim | None) -> bool:
        if type(value) not in (list, tuple) or not value:
            return False
        if dim == "list":
            # A pair of lists, such as images and targets, is itself a list of fields.
            is_pair = type(value) is tuple and isinstance(value[0], list | tuple)
            if path:  # Only the batch itself can be a list of fields.
                return True
            return not (is_pair or len({_sample_type(item) for item in value}) > 1)
        if path not in self._holds_samples:
            self._holds_samples[path] = self._guess_if_samples(value, is_named=dim is not None)
        return self._holds_samples[path]

    def _guess_if_samples(self, values: Sequence[Any], is_named: bool) -> bool:
        """Returns whether a list in a batch seems to hold one item per sample, and not per field.

        The main evidence is whether the list's length is one of the loader's batch sizes. Some
        ambiguous lists cause a warning, or a ConfigError if the layout is strict.

        Args:
            values: the list's items; there is at least one.
            is_named: whether the user has given a `dim` that applies to this list.
        """
        is_default = getattr(self._loader, "collate_fn", None) is default_collate
        if is_default or len({_sample_type(value) for value in values}) > 1:
            return False
        first = values[0]
        is_array = isinstance(first, Tensor | np.ndarray)
        if is_array and first.ndim and is_named:
            return False
        if not self._sizes:
            if not (is_array and first.ndim):
                return is_array
            if first.ndim == 3 and len(first) <= MAX_CHANNELS and len(values) > 2:
                self._refuse(f"a batch has {len(values)} tensors that look like images", NAME_LIST)
            elif len(values) > MAX_ALIKE_FIELDS:
                self._warn_once(
                    f"a batch has {len(values)} similar tensors, and each is split", NAME_LIST
                )
            return False
        if len(values) not in self._sizes:
            return False
        may_be_fields = is_array and first.ndim > 1 and len(values) <= MAX_ALIKE_FIELDS
        if may_be_fields and {value.shape[1] for value in values} == {len(values)}:
            return False  # These may be time-first fields, which `_check_other_size` reports.
        if (is_array and first.ndim) or isinstance(first, list | tuple):
            if {len(value) for value in values} == {len(values)}:
                if is_array:
                    self._warn_once(
                        f"a batch has {len(values)} tensors of {len(values)} rows each", NAME_LIST
                    )
                return False
            # Items that each have a full batch's length are fields.
            return not {len(value) for value in values} <= {max(self._sizes)}
        return True

    def _check_other_size(self, fields: Sequence[Field]) -> None:
        """Checks a batch whose length is not the loader's batch size."""
        samples = fields[0].samples
        size = max(self._sizes)
        sizes = f"the loader's batch size is {size}, but a batch's first dimension has {samples}"
        if all(len(field.shape) > 1 and field.shape[1] in self._sizes for field in fields):
            self._refuse(f"{sizes} entries, and its second has {fields[0].shape[1]}", NAME_DIM)
        elif samples > size:  # Fewer rows are fine, since a collate function may drop samples.
            self._warn_once(
                f"a batch has more rows than the loader's batch size of {size}",
                "Pass dim=0 to run.batches() if the rows are independent, or else name the "
                "dimension of the samples",
            )

    def _check_layer(self, shapes: set[tuple[int, int]], layer: Any, args: Sequence[Any]) -> None:
        """Refuses a layer's input if its (time, samples) are a field's (cut, second) lengths."""
        if torch.compiler.is_compiling() or not args:
            return
        if not isinstance(args[0], Tensor) or args[0].dim() != 3:
            return
        time, samples = args[0].shape[:2]
        if layer.batch_first:
            time, samples = samples, time
        if (time, samples) in shapes and time != samples:
            self._refuse(
                f"the model's {type(layer).__name__} takes the first dimension of a batch for "
                "time, so the machines would cut the sequences",
                NAME_DIM,
            )

    def _refuse(self, problem: str, fix: str) -> None:
        if self._is_strict:
            raise ConfigError(f"{problem}. {fix}")
        self._warn_once(problem, fix)

    def _warn_once(self, problem: str, fix: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            warn_once("sample-axis", f"{problem}. {fix}")


def select(batch: Any, fields: Sequence[Field], rows: Sequence[int]) -> Any:
    """Returns a batch of the same structure, in which the fields have only these samples."""
    parts = {field.path: _select_rows(field, rows) for field in fields}
    parents = {path[:length] for path in parts for length in range(len(path))}

    def rebuilt(value: Any, path: Path) -> Any:
        if path not in parents:
            return parts.get(path, value)
        return _mapped(value, lambda key: rebuilt(value[key], (*path, key)))

    return rebuilt(batch, ())


def unwrapped_loader(loader: Any) -> Any:
    """Returns the loader inside a progress bar, or else `loader` itself."""
    inner = getattr(loader, "iterable", None)
    return loader if inner is None else inner


def _select_rows(field: Field, rows: Sequence[int]) -> Any:
    if field.axis == "list":
        return type(field.value)(field.value[row] for row in rows)
    if isinstance(field.value, np.ndarray):
        return field.value.take(rows, field.axis)
    return field.value.index_select(field.axis, torch.tensor(rows, device=field.value.device))


def _mapped(container: Any, value_at: Callable[[Any], Any]) -> Any:
    if isinstance(container, Mapping):
        part = copy(container) if isinstance(container, MutableMapping) else dict(container)
        for key in container:
            part[key] = value_at(key)
        return part
    values = map(value_at, range(len(container)))
    return type(container)(*values) if hasattr(container, "_fields") else type(container)(values)


def _container_keys(container: Any) -> list[Any]:
    return list(container if isinstance(container, Mapping) else range(len(container)))


def _dims_by_key(container: Any, dims: Any) -> list[tuple[Any, Dim | None]]:
    keys = _container_keys(container) if isinstance(container, Mapping | list | tuple) else []
    if set(keys) != set(_container_keys(dims)):
        raise ConfigError(
            f"run.batches() got dim={dims!r}, but the batch has the fields {keys}. Give one "
            "dimension for each field, and None for a field that stays whole"
        )
    return [(key, dims[key]) for key in keys]


def check_dim(dim: object) -> None:
    """Raises a ConfigError unless `dim` is a `Dim` or None."""
    if isinstance(dim, Mapping | list | tuple):
        for key in _container_keys(dim):
            check_dim(dim[key])
    elif not (dim is None or dim == "list" or type(dim) is int):
        raise ConfigError(f'run.batches() got dim={dim!r}; pass a number, or "list"')


def _sample_type(value: Any) -> object:
    """Returns a value that is equal for all samples of one dataset."""
    if isinstance(value, Tensor | np.ndarray):
        return value.dtype, value.ndim
    if isinstance(value, Mapping):
        return frozenset(value)
    if isinstance(value, list | tuple):
        return tuple(dict.fromkeys(map(_sample_type, value)))
    return type(value)


def _loader_batch_sizes(loader: Any) -> set[int]:
    """Returns a loader's batch size and the size of its last batch; empty if unknown."""
    holders = loader, getattr(loader, "batch_sampler", None)
    sizes = (getattr(holder, "batch_size", None) for holder in holders)
    size = next((candidate for candidate in sizes if type(candidate) is int), 0)
    if not size:
        return set()
    with suppress(TypeError, AttributeError):
        samples = len(loader.sampler)
        return {min(size, samples), samples % size or min(size, samples)}
    return {size}
