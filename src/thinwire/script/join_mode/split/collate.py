"""Checks that a loader's `collate_fn` treats each sample by itself.

It collates a few samples twice, the second time with another last sample. Only one row may change.
"""

from __future__ import annotations

import ast
import inspect
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import deepcopy
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from thinwire.coordination.machine.inputs import is_of_user
from thinwire.script.join_mode.split.script_frames import OWN_TRAINERS
from thinwire.script.join_mode.split.source import (
    CONSTRUCTORS,
    function_of,
    name_of,
    names_seen_by,
    root_variable,
)
from thinwire.script.join_mode.watch.content import digest_of, tensors_of
from thinwire.script.join_mode.watch.generators import GENERATOR_TYPES, HOST_RNGS, IsolatedRNGState

SAMPLES = 4
SEEDS = 8
"""So many samples are collated with so many seeds, since Mixup may apply by chance."""
_ADDING_METHODS = ("append", "extend", "update", "add")
Collate = Callable[[list[Any]], Any]


class Loading(NamedTuple):
    """The settings by which a `DataLoader` turns samples into a batch."""

    dataset: Any
    collate_fn: Collate
    num_workers: int
    multiprocessing_context: Any
    worker_init_fn: Any

    @staticmethod
    def of(loader: Any) -> Loading:
        """Reads the settings of a loader."""
        return Loading(*(getattr(loader, name) for name in Loading._fields))


class CollateChecks:
    """Checks each `collate_fn` of one process once."""

    def __init__(self) -> None:
        self._reasons: dict[object, str] = {}

    def why_looks(self, loader: Loading) -> str:
        """Returns how a loader's `collate_fn` can tell a part from a batch; "" if it cannot.

        A stream cannot be read twice, so it must call `why_mixes` itself if `is_due` says so.
        """
        collate = loader.collate_fn
        key = _cache_key(collate)
        if key not in self._reasons:
            if _is_known(collate):
                self._reasons[key] = ""
            elif _has_state(collate):
                self._reasons[key] = f"{_description(collate)} keeps something between batches"
            elif not isinstance(loader.dataset, IterableDataset):
                self._reasons[key] = _check_in_loader(loader)
        return self._reasons.get(key, "")

    def is_due(self, stream: Loading) -> bool:
        """Returns True once for a stream whose `collate_fn` is still to be checked."""
        key = _cache_key(stream.collate_fn)
        if self.why_looks(stream) or key in self._reasons:
            return False
        self._reasons[key] = ""
        return True


def _unwrapped(collate: Collate) -> Any:
    # Hugging Face's `Trainer` wraps the user's collator in an object of its own.
    if type(collate).__module__.startswith("transformers"):
        collate = getattr(collate, "data_collator", collate)
    while isinstance(collate, partial):
        collate = collate.func
    return collate


def _function_in(collate: Collate) -> Any:
    """Returns the function that runs when a function, a method or an object is called."""
    inner = _unwrapped(collate)
    if not inspect.isroutine(inner):
        inner = getattr(inner, "forward", inner.__call__)
    return inspect.unwrap(getattr(inner, "__func__", inner))


def _cache_key(collate: Collate) -> object:
    function = _function_in(collate)
    return getattr(function, "__code__", type(function))


def _description(collate: Collate) -> str:
    code = getattr(_function_in(collate), "__code__", None)
    place = "" if code is None else f" in line {code.co_firstlineno} of {code.co_filename}"
    return f"the collate function{place}"


def _is_known(collate: Collate) -> bool:
    """Returns whether it comes from a package whose collators only stack and pad."""
    module = getattr(_unwrapped(collate), "__module__", None) or ""
    return module.partition(".")[0] in ("torch", *OWN_TRAINERS)


def _has_state(collate: Collate) -> bool:
    """Returns whether a user's collator has a counter or a generator, which a check would move."""
    inner = _unwrapped(collate)
    owner = getattr(inner, "__self__", inner)
    methods = [] if inspect.isroutine(owner) else vars(type(owner)).values()
    functions = [
        function
        for function in (_function_in(collate), *methods)
        if inspect.isfunction(function)
        and function.__name__ not in CONSTRUCTORS
        and is_of_user(function.__code__.co_filename)
    ]
    if not inspect.isroutine(inner):
        values = [*getattr(inner, "__dict__", {}).values()]
    else:  # The other methods of a dataset or a module do not run.
        functions = functions[:1]
        values = []
    values += [*collate.args, *collate.keywords.values()] if isinstance(collate, partial) else []
    for function in functions:
        code = function.__code__
        seen = names_seen_by(function) | getattr(owner, "__dict__", {})
        values += [seen.get(name) for name in (*code.co_names, *code.co_freevars)]
        local_names = {*code.co_varnames, *code.co_cellvars} - {"self"}
        if any(_keeps(node, local_names) for node in ast.walk(function_of(code) or ast.Pass())):
            return True
    return any(isinstance(value, GENERATOR_TYPES) for value in values)


def _keeps(node: ast.AST, local_names: set[str]) -> bool:
    """Returns whether a statement counts or stores something outside its function."""
    target: ast.expr
    if isinstance(node, ast.AugAssign):
        return isinstance(node.target, ast.Attribute) or _is_outside(node.target, local_names)
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
        target = node.value.func
        return name_of(target) in _ADDING_METHODS and _is_outside(target, local_names)
    if not isinstance(node, ast.Assign):
        return False
    target = node.targets[0]
    # A setting, as in `self.tokenizer.padding_side = "left"`, is the same for each batch.
    is_setting = not any(
        name_of(n) in {*local_names, name_of(target)} - {""} for n in ast.walk(node.value)
    )
    return not is_setting and _is_outside(target, local_names)


def _is_outside(target: ast.expr, local_names: set[str]) -> bool:
    name = root_variable(target)
    return bool(name) and name not in local_names


def _check_in_loader(loader: Loading) -> str:
    """Runs the check where the loader collates, since a dataset may open its files on first use."""
    try:
        size = len(loader.dataset)
        checker: Iterable[str] = DataLoader(
            loader.dataset,
            batch_size=SAMPLES,
            sampler=sorted({size * n // SAMPLES for n in range(SAMPLES)}),
            collate_fn=partial(why_mixes, loader.collate_fn),
            num_workers=min(1, loader.num_workers),
            multiprocessing_context=loader.multiprocessing_context,
            worker_init_fn=loader.worker_init_fn,
            generator=torch.Generator(),
        )
        with warnings.catch_warnings(), IsolatedRNGState([0] * len(HOST_RNGS)).active():
            warnings.simplefilter("ignore")
            return next(iter(checker), "")
    except Exception as error:  # The dataset may need keys that are no integers.
        return _why_unchecked(loader.collate_fn, error)


def why_mixes(collate: Collate, samples: list[Any]) -> str:
    """Returns a reason if a collate function may mix these samples; otherwise ""."""
    samples = samples[:SAMPLES]
    for seed in range(SEEDS if len(samples) > 2 else 0):
        samples = [*samples[1:], samples[0]]
        try:
            first = _fields_with_rows(collate, samples, seed)
            second = _fields_with_rows(collate, [*samples[:-1], samples[1]], seed)
        except Exception as error:  # A sampler may put only samples of one shape together.
            return _why_unchecked(collate, error)
        for before, after in zip(first, second, strict=False):
            # Other padding changes every row. A collator may also sort its rows.
            if before.shape == after.shape and len({*_rows(after)} - {*_rows(before)}) > 1:
                return f"{_description(collate)} makes the samples of a batch depend on each other"
    return ""


def _why_unchecked(collate: Collate, error: Exception) -> str:
    return f"{_description(collate)} may mix its samples, and its check has failed with {error!r}"


def _fields_with_rows(collate: Collate, samples: Sequence[Any], seed: int) -> list[Tensor]:
    # A collator may change its samples in place, and the two that are equal must stay apart.
    with IsolatedRNGState([seed] * len(HOST_RNGS)).active():
        batch = collate([deepcopy(sample) for sample in samples])
    tensors = tensors_of(batch) or tensors_of(getattr(batch, "__dict__", None))
    return [tensor for tensor in tensors if len(tensor) == len(samples)]


def _rows(tensor: Tensor) -> Iterator[int]:
    return map(digest_of, tensor)
