"""A CUDA device that is none: tensors of the host that claim to be on cuda:0.

It is as strict as a device where it matters: an operation that mixes it with a vector of the host
fails, and so does reading its memory from the host. All that leaves it is written down.

It is for what the mock in `tests/integration/cuda` cannot show: the order of kernels between
streams, and the number of waits and launches. It also needs no CUDA build, so tests of single
rounds are quick. Whole scripts, contexts and NCCL belong on the mock.

`without_kernels` makes it a GPU without Triton, or Apple's MPS.
"""

from __future__ import annotations

import dataclasses
import functools
import gc
import itertools
import sys
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from types import SimpleNamespace
from typing import Any
from weakref import finalize

import pytest
import torch
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_flatten, tree_map

import thinwire as tw
from tests.local_steps.runtime.streams import Card
from thinwire import kernels
from thinwire.algorithm.compress import slices
from thinwire.algorithm.exchange import outcome, sharded
from thinwire.algorithm.serialization import device as bodies
from thinwire.algorithm.serialization import update
from thinwire.base import host, streams
from thinwire.base.graphs import GraphCache
from thinwire.kernels import cpu, fallback
from thinwire.kernels.gpu import index, pending, support
from thinwire.kernels.operands import Operands
from thinwire.local_steps.simulate import lockstep
from thinwire.sync.gradients import codec
from thinwire.sync.gradients.placement import low_rank_failure

CUDA = torch.device("cuda", 0)
MPS = torch.device("mps", 0)


class Far(torch.Tensor):
    """A tensor of the host that claims to be on cuda:0."""

    near: torch.Tensor
    place = CUDA
    left: list[tuple[int, ...]] = []  # noqa: RUF012
    counts: Counter[str] = Counter()  # noqa: RUF012
    """Kernels launched, tensors copied there, and waits of the host for what lies there; bytes
    "to_device" and "to_host"; and "blocking" copies, for which the host waits, too."""
    storages: Counter[int] = Counter()  # noqa: RUF012
    """Tensors of each piece of its memory, by address."""
    card: Card | None = None
    """Checks the order between streams, inside `with_streams`."""
    held = peak = 0
    """Bytes that tensors there take, and the most they have taken."""
    __torch_function__ = torch._C._disabled_torch_function_impl

    @staticmethod
    def __new__(cls, near: torch.Tensor) -> Far:
        if Far.place == MPS and near.dtype in (torch.float64, torch.complex128):
            raise TypeError(f"MPS has no {near.dtype}")
        far = torch.Tensor._make_wrapper_subclass(
            cls, near.shape, near.stride(), near.storage_offset(), dtype=near.dtype, device="meta"
        )
        far.near = near.detach()
        storage = near.untyped_storage()
        new = 0 if Far.storages[storage.data_ptr()] else storage.nbytes()
        if Far.card and Far.held + new > Far.card.limit:
            raise torch.cuda.OutOfMemoryError(f"{new} bytes beside {Far.held} of {Far.card.limit}")
        finalize(far, Far.let_go, storage.data_ptr(), storage.nbytes())
        if not Far.storages[storage.data_ptr()]:
            Far.held += storage.nbytes()
            if Far.card:
                Far.card.use(storage.data_ptr(), "a new tensor", writes=True)
            Far.peak = max(Far.peak, Far.held)
        Far.storages[storage.data_ptr()] += 1
        return far

    @staticmethod
    def let_go(address: int, nbytes: int) -> None:
        Far.storages[address] -= 1
        if not Far.storages[address]:
            Far.held -= nbytes
            if Far.card:
                Far.card.free(address)

    def record_stream(self, stream: Any) -> None:
        Far.card.keep_for(self.near.untyped_storage().data_ptr(), stream)

    @property
    def device(self) -> torch.device:
        # Below Python it is "meta": torch without CUDA has no guard for another device.
        return Far.place

    def __repr__(self) -> str:
        return f"Far({self.near!r})"

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        name = func.overloadpacket.__name__
        if Far.place == MPS:
            refuse_as_mps(name, args)
        Far.counts["waits"] += name in WAITS
        if not (func.is_view or name in ("detach", "alias", "empty_like")):
            used(name, (args, kwargs), args[0] if name.endswith("_") else kwargs.get("out"))
        if Far.card and name in WAITS:
            Far.card.current_stream().synchronize()
        Far.counts["operations"] += not (func.is_view or name in ALIASES)
        if name == "_to_copy" and kwargs.get("device", CUDA).type == "cpu":
            return bring(args[0])
        if name == "_foreach_copy_" and type(args[0][0]) is not type(args[1][0]):
            for target, source in zip(*args[:2], strict=True):  # As torch does between devices.
                target.copy_(source)
            return None
        if name == "copy_" and not isinstance(args[0], Far):
            return args[0].copy_(bring(args[1], waits=not any(args[2:])))
        if name == "copy_" and not isinstance(args[1], Far):
            count_copy(args[1], blocking=True)
        if kwargs.get("device") is not None:
            kwargs["device"] = torch.device("cpu")
        mixed = [
            x
            for x in tree_flatten((args, kwargs))[0]
            if isinstance(x, torch.Tensor) and not isinstance(x, Far) and x.dim()
        ]
        if mixed and name != "copy_":
            raise RuntimeError(f"{name}: expected all tensors to be on the same device, cuda:0")
        answer = func(*tree_map(near, args), **tree_map(near, kwargs))
        if answer is None:
            return None
        if name.endswith("_") and not name.endswith("__"):
            return args[0]
        return tree_map(lambda x: Far(x) if isinstance(x, torch.Tensor) else x, answer)


def refuse_as_mps(name: str, args: Any) -> None:
    """Raises for what aborts a process on MPS, or is missing in some versions of torch or macOS."""
    if threading.current_thread() is not threading.main_thread():
        raise RuntimeError(f"{name}: MPS is used from a second thread")
    is_of_integers = name in ("cumsum", "isin") and not args[0].is_floating_point()
    has_no_stride = name == "as_strided" and 0 in args[2]
    if is_of_integers or has_no_stride or name == "_foreach_norm":
        raise NotImplementedError(f"{name} may be missing on MPS")


def used(name: str, read: Any, written: Any = None) -> None:
    for given, writes in ((read, False), (written, True)) if Far.card else ():
        for x in tree_flatten(given)[0]:
            if isinstance(x, Far):
                Far.card.use(x.near.untyped_storage().data_ptr(), name, writes)


def near(x: Any) -> Any:
    return x.near if isinstance(x, Far) else x


ALIASES = ("detach", "alias", "_to_copy", "empty_like", "_unsafe_view")
"""What has a device do nothing, beside views, or is counted as a copy."""
WAITS = ("_local_scalar_dense", "nonzero", "equal", "is_nonzero", "_unique2", "unique_dim")
WAITS += ("masked_select",)
"""What torch answers with a number or a length that the host must know."""


def bring(far: Far, waits: bool = True) -> torch.Tensor:
    used("a copy to the host", far)
    if Far.card and waits:
        Far.card.current_stream().synchronize()
    Far.left.append(tuple(far.shape))
    Far.counts.update(waits=1, to_host=far.near.nbytes)
    return far.near.clone()


def count_copy(tensor: torch.Tensor, blocking: bool) -> None:
    # Torch does nothing for an empty tensor.
    Far.counts.update(copies=1, to_device=tensor.nbytes, blocking=blocking and tensor.numel() > 0)


class Impostor(TorchFunctionMode):
    """Makes tensors on cuda:0 where a program asks for some, which torch without CUDA refuses."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        if func is torch.Tensor.to:
            given = [*args[1:], *kwargs.values()]
            device = next((x for x in given if isinstance(x, torch.device)), None)
            if (
                device is not None
                and not isinstance(args[0], Far)
                and device.type == Far.place.type
            ):
                if Far.place == MPS and kwargs.get("non_blocking"):
                    raise RuntimeError("MPS reads the source of a non-blocking copy too late")
                count_copy(args[0], blocking=not kwargs.get("non_blocking"))
                return Far(args[0].clone())
            if device is not None and isinstance(args[0], Far):
                if device.type == "cpu":
                    return bring(args[0], waits=not kwargs.get("non_blocking"))
                used("a copy", args[0] if kwargs.get("copy") else ())
                return Far(args[0].near.clone()) if kwargs.get("copy") else args[0]
        elif func is torch.Tensor.__setitem__ and isinstance(args[0], Far):
            if isinstance(args[1], slice) and isinstance(args[2], int | float):
                return args[0][args[1]].fill_(args[2])  # Torch would make a "meta" number of it.
        elif func in (torch.where, torch.Tensor.where) and isinstance(args[0], Far):
            dtype = next(x.dtype for x in args if isinstance(x, Far) and x.dtype != torch.bool)
            args = [x if torch.is_tensor(x) else torch.tensor(x, dtype=dtype) for x in args]
        elif func is torch.Tensor.tolist and isinstance(args[0], Far):
            return bring(args[0]).tolist()  # Torch refuses it for a subclass.
        elif kwargs.get("device") == Far.place:
            return Far(func(*args, **{**kwargs, "device": torch.device("cpu")}))
        return func(*args, **kwargs)


def count_launch(function: Any, programs: int, *given: Any, **constants: Any) -> None:
    assert all(isinstance(x, Far) for x in given if isinstance(x, torch.Tensor)), function
    used(function.fn.__name__, given)
    Far.counts["kernels"] += programs > 0
    Far.counts[function.fn.__name__] += programs > 0


def launched(function: Any, programs: int, *given: Any, **constants: Any) -> None:
    count_launch(function, programs, *given)
    support.launch(function, programs, *map(near, given), **constants)


failure = functools.cache(kernels.device_failure.__wrapped__)
"""What fails of the kernels on the impostor, tried once for all tests of a process."""


def draw_on_the_host(patch: pytest.MonkeyPatch) -> None:
    """Lets the low-rank codec make its generator and do without graphs, as torch has no CUDA."""
    draws = SimpleNamespace(**{**vars(torch), "Generator": lambda device: torch.Generator()})
    patch.setattr(codec, "torch", draws)
    patch.setattr(GraphCache, "_graph_of", lambda *_: None)


@contextmanager
def impostor(interpreted: bool = True, selfcheck: bool = True) -> Iterator[list[tuple[int, ...]]]:
    """Puts the impostor in place; what leaves it is added to the list, by shape.

    Args:
        interpreted: if False, kernels are only counted, and the CPU's give their results. All else
            happens as before, so copies, waits and memory can be counted for millions of entries.
        selfcheck: if False, the kernels are used without the test that a device must pass first.
    """
    with pytest.MonkeyPatch.context() as patch, Impostor():
        for name, module in list(sys.modules.items()):
            if name.startswith("thinwire.kernels.gpu.") and name != support.__name__:
                patch.setattr(
                    module, "launch", launched if interpreted else count_launch, raising=False
                )
        patch.setattr(pending, "address_of", lambda tensor: near(tensor).data_ptr())
        patch.setattr(pending, "addresses_of", lambda each: Operands(map(near, each)).addresses)
        # What was found of a device that is not there holds for no impostor, nor the other way.
        is_checked = interpreted and selfcheck
        draw_on_the_host(patch)
        patch.setattr(kernels, "device_failure", failure if is_checked else lambda *_, **__: "")
        kernels._default.cache_clear()
        if not interpreted:
            take_results_from_the_cpu(patch)
        Far.left = []
        yield Far.left
    kernels._default.cache_clear()


@contextmanager
def without_kernels(device: torch.device) -> Iterator[None]:
    """Puts the impostor in place as `MPS`, or as `CUDA` in a Python that has no Triton."""
    caches = kernels._default, kernels._table, kernels.device_failure, low_rank_failure
    with pytest.MonkeyPatch.context() as patch, Impostor():
        patch.setattr(Far, "place", device)
        draw_on_the_host(patch)
        patch.setitem(sys.modules, "triton", None)
        for name in [name for name in sys.modules if name.startswith("thinwire.kernels.gpu")]:
            patch.delitem(sys.modules, name)
        try:
            for cache in caches:
                cache.cache_clear()
            yield
        finally:
            for cache in caches:
                cache.cache_clear()


@contextmanager
def with_streams() -> Iterator[Card]:
    """Gives the impostor streams and events."""
    card = Card(CUDA, Impostor, Far)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Far, "card", card)
        patch.setattr(streams, "_cuda", card)
        patch.setattr(host, "constant", card.constant)
        yield card


def take_results_from_the_cpu(patch: pytest.MonkeyPatch) -> None:
    table, tables = kernels._table("gpu", CUDA), kernels._table
    both = {op: functools.partial(operate, op, getattr(table, op)) for op in kernels.OPERATIONS}
    filled = dataclasses.replace(table, **both)
    patch.setattr(kernels, "_table", lambda *key: filled if key == ("gpu", CUDA) else tables(*key))

    def write_index(at: Far, *cut: torch.Tensor) -> tuple[Far, Far]:
        room, size = index.write_index(at, *cut)
        section = cpu.encode_index(at.near, *cut)
        room.near[: len(section)], size.near[0] = section, len(section)
        return room, size

    def read_index(data: torch.Tensor, *given: Any) -> tuple[Far, int]:
        at, used = index.read_index(data, *given)
        at.near.copy_(cpu.decode_index(data, *given[2:5])[0])
        return at, used

    patch.setattr(bodies, "write_index", write_index)
    patch.setattr(bodies, "read_index", read_index)


def operate(name: str, on_device: Any, *given: Any) -> Any:
    """Runs an operation whose kernels do nothing, and fills in what the CPU computes."""
    with uncounted():
        copies = fallback._to_cpu(given)
    made, right = on_device(*given), getattr(cpu, name)(*copies)
    if name in fallback._CHANGING:
        used(name, (), given[0])
        with uncounted():
            fallback._write_back(given[0], copies[0])

    def fill(mine: Any, meant: Any) -> Any:
        if isinstance(mine, Far):
            mine.near.copy_(meant)
        return mine if isinstance(mine, Far) else meant

    return tree_map(fill, made, right)


@contextmanager
def uncounted() -> Iterator[None]:
    counts, left = Far.counts.copy(), len(Far.left)
    with Far.card.without_waits() if Far.card else nullcontext():
        yield
    Far.counts = counts
    del Far.left[left:]


def language_model(width: int, layers: int, words: int) -> list[tuple[int, ...]]:
    """Returns the shapes of a GPT-2; the real one has 768, 12 and 50,257."""
    w, norm = width, [(width,), (width,)]
    attention, dense = (
        [(w, 3 * w), (3 * w,), (w, w), (w,)],
        [(w, 4 * w), (4 * w,), (4 * w, w), (w,)],
    )
    return [(words, w), (4 * w // 3, w), *layers * (norm + attention + norm + dense), *norm]


@contextmanager
def as_large_models(pieces: int = sharded.PIECES) -> Iterator[None]:
    """Makes rounds of small models use masks, slices and tiles, and shard in so many pieces."""
    with pytest.MonkeyPatch.context() as patch:
        for module in (slices, update):
            patch.setattr(module, "LONG", 64)
        patch.setattr(slices, "LEAST_BYTES", 1)
        patch.setattr(outcome, "LEAST_TILE", 1024)
        patch.setattr(sharded, "LEAST_PIECE", 1)
        patch.setattr(sharded, "PIECES", pieces)
        slices.plan_slices.cache_clear()
        yield
    slices.plan_slices.cache_clear()


class OneOnDevice:
    """N workers, of which the second is on the impostor: all that is counted there is its own."""

    def __init__(
        self, shapes: Sequence[tuple[int, ...]], N: int, settings: dict[str, Any], far: bool = True
    ) -> None:
        self.every = [[torch.zeros(shape) for shape in shapes] for _ in range(N)]
        self.workers, self.draws = [], torch.Generator().manual_seed(0)
        for rank, tensors in enumerate(self.every):
            params = [torch.nn.Parameter(Far(t) if far and rank == 1 else t) for t in tensors]
            inner = torch.optim.SGD(params, lr=0.1)
            self.workers.append(tw.LocalSGD(params, inner, group=tw.Seat(rank, N), **settings))
        self.cluster = tw.LockStep(self.workers)
        gc.collect()
        self.held = Far.held

    def move(self) -> None:
        """Changes all parameters at random, but for each matrix's first row."""
        for tensor in itertools.chain(*self.every):
            rows = tensor[tensor.dim() - 1 :]
            rows.add_(torch.randn(rows.shape, generator=self.draws))

    def round(self) -> Counter[str]:
        """Runs a round and returns its counts; "peak" is beside model, anchor and residual."""
        self.move()
        Far.counts.clear()
        Far.peak = Far.held
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(lockstep, "decoded_once", nullcontext)  # As ranks of their own do.
            self.cluster.sync()
        return Far.counts + Counter(peak=Far.peak - self.held)

    def state(self) -> list[torch.Tensor]:
        """Returns the bits of all parameters, anchors and residuals."""
        kept = [near(t) for w in self.workers for t in (w.anchor, w.residual)]
        return [t.view(torch.int32) for t in (*kept, *itertools.chain(*self.every))]


def rounds_of_the_default(
    shapes: Sequence[tuple[int, ...]], N: int, method: Any = None
) -> Iterator[tuple[str, Counter[str]]]:
    """Yields the counts of two first rounds and a settled one, of the default compressor."""
    default = method or tw.qsparse_local_sgd()
    group = OneOnDevice(shapes, N, default)
    yield "round 0", group.round()
    yield "round 1", group.round()
    del group
    group = OneOnDevice(shapes, N, {**default, "compressor": default["compressor"].settled})
    group.round()  # It leaves on the device what stays there.
    yield "settled", group.round()
