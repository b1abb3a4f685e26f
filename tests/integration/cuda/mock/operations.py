"""Computes torch's CUDA operations with its CPU kernels, in the memory of the mock's cards.

Only the kernels are replaced. Devices, allocators, streams, autograd's threads and all of
`torch.distributed` remain torch's own.
"""

from __future__ import annotations

import threading
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from types import ModuleType
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from tests.integration.cuda.mock import graphs, launches, library, refuse, waits

CPU = torch.device("cpu")
LEFT_TO_TORCH = {
    # These allocate, make views or copy through the runtime, and launch no kernel.
    "empty", "empty_strided", "as_strided", "view", "set_", "resize_", "record_stream", "unfold",
    "_reshape_alias", "view_as_real", "view_as_complex", "_local_scalar_dense", "is_set_to",
    "_efficientzerotensor", "is_pinned", "_pin_memory", "_resize_output_",
    # These choose among other operations.
    "_fused_sdp_choice", "_fused_rms_norm",
}  # fmt: skip
INDEXING = ("index", "index_put_", "_index_put_impl_", "_unsafe_index")
"""Operations that take indices on the host, which torch copies to the card."""
READ_ON_HOST = ("equal", "nonzero", "masked_select", "_unique2")
LIST_LENGTH = 64
"""About so many tensors of a list fit into one launch."""

_registered = torch.library.Library("aten", "IMPL")
_drawing = threading.RLock()


def on_host(tensor: Tensor) -> Tensor:
    """Returns a CPU tensor that shares the memory of one on a card."""
    if not tensor.numel():
        return torch.empty(tensor.shape, dtype=tensor.dtype, device=CPU)
    storage = tensor.untyped_storage()
    shared = torch._C._construct_storage_from_data_pointer(
        storage.data_ptr(), CPU, storage.nbytes()
    )
    alias = torch.empty(0, dtype=tensor.dtype, device=CPU)
    return alias.set_(shared, tensor.storage_offset(), tensor.shape, tensor.stride())


def wait_for_stream(card: int) -> None:
    """Waits for the collectives that a kernel on this card would come after."""
    library().mock_wait_for_stream(card, torch._C._cuda_getCurrentRawStream(card))


def _each(function: Callable[[Any], Any], value: Any) -> Any:
    """Like `tree_map`, which is too slow to call for every kernel."""
    if type(value) in (list, tuple):
        return type(value)([_each(function, part) for part in value])
    return function(value)


class Arguments:
    """The arguments of one call, as the CPU's kernel takes them.

    Attributes:
        cards: the cards that they name or lie on.
        from_host: the tensors of the host among them. A kernel takes a 0-dim one by value.
        generator: the CUDA generator among them, if any.
    """

    def __init__(self, given: tuple[Any, ...], named: dict[str, Any]) -> None:
        self.cards: list[int] = []
        self.from_host: list[Tensor] = []
        self.generator: torch.Generator | None = None
        self._originals: dict[int, Tensor] = {}
        self.given = list(_each(self._for_cpu, given))
        self.named = {name: _each(self._for_cpu, value) for name, value in named.items()}

    def _for_cpu(self, value: Any) -> Any:
        if isinstance(value, Tensor):
            alias = on_host(value) if value.is_cuda else value
            self._originals[id(alias)] = value
            if value.is_cuda:
                self.cards.append(value.device.index)
            elif value.dim():
                self.from_host.append(value)
            return alias
        if isinstance(value, torch.device) and value.type == "cuda":
            self.cards.append(torch.cuda.current_device() if value.index is None else value.index)
            return CPU
        if isinstance(value, torch.Generator):
            if value.device.type != "cuda":
                raise RuntimeError("Expected a 'cuda' device type for generator but found 'cpu'")
            self.generator = value
            return None
        return value

    def without_tensors_of_card(self) -> Arguments:
        """Returns these arguments for a graph, which holds addresses and keeps no tensor alive."""
        self._originals = {}
        return self

    def for_card(self, result: Any) -> Any:
        """Returns a result of the CPU's kernel as the card's kernel would."""
        if not isinstance(result, Tensor):
            return result
        if id(result) in self._originals:
            return self._originals[id(result)]
        made = torch.empty_like(result, device=torch.device("cuda", self.cards[0]))
        on_host(made).copy_(result)
        return made


@contextmanager
def _drawing_from(generator: torch.Generator) -> Iterator[None]:
    """Makes the CPU draw what depends only on the state of a card's generator, and advances it."""
    with _drawing, torch.random.fork_rng([]):
        offset = generator.get_offset()
        torch.default_generator.manual_seed(hash((generator.initial_seed(), offset)) % 2**32)
        generator.set_offset(offset + 4)  # Torch demands a multiple of 4.
        yield


def _count_copy(target: Tensor, source: Tensor, non_blocking: bool = False) -> None:
    if target.is_cuda != source.is_cuda:
        # Torch changes the type on the host, or on the card if the copy must not block.
        converts_first = source.is_cuda == non_blocking
        width = (target if converts_first else source).element_size()
        library().mock_count_copy(target.is_cuda, width * target.numel())


def _count_launch(name: str, given: tuple[Any, ...]) -> None:
    tensors = len(given[0]) if given and type(given[0]) is list else 1
    launches[name] += -(-tensors // LIST_LENGTH)
    blocks = name == "copy_" and given[0].is_cuda != given[1].is_cuda and not any(given[2:])
    waits[name] += blocks or name in READ_ON_HOST


def _check_and_count(name: str, given: tuple[Any, ...], arguments: Arguments) -> None:
    """Refuses tensors that the card's kernel could not read, and counts what torch would copy."""
    if name == "copy_":
        _count_copy(*given)
    elif name == "_foreach_copy_":
        for target, source in zip(*given[:2], strict=True):
            _count_copy(target, source, *given[2:])
    elif name in INDEXING:
        to_card = given[0].is_cuda
        for index in given[1]:
            if index is not None and index.is_cuda != to_card:
                library().mock_count_copy(to_card, index.nbytes)
        if not to_card and name == "index":
            raise RuntimeError("indices should be either on cpu or on the same device (cpu)")
    elif name.startswith("_foreach"):
        # Torch falls back to a loop, so only the tensors at one position must be together.
        lists = [each for each in given if type(each) is list and isinstance(each[0], Tensor)]
        for tensors in zip(*lists, strict=True):
            if len({t.device for t in tensors if t.is_cuda or t.dim()}) > 1:
                refuse(f"{name} was given a host address, or tensors of two cards")
    elif arguments.from_host or len(set(arguments.cards)) > 1:
        refuse(f"{name} was given a host address, or tensors of two cards")


# Else torch.compile would trace the mock, as if it were a part of the model.
@torch._disable_dynamo
def _compute(operation: Any, given: tuple[Any, ...], named: dict[str, Any]) -> Any:
    name, schema = operation.overloadpacket.__name__, operation._schema
    arguments = Arguments(given, named)
    _check_and_count(name, given, arguments)
    _count_launch(name, given)
    for card in set(arguments.cards):
        wait_for_stream(card)
    if not torch._C._should_allow_numbers_as_tensors(name):
        # On the way to Python, torch has unwrapped the tensors that it had made of numbers.
        for position, value in enumerate(arguments.given):
            if isinstance(value, int | float) and str(schema.arguments[position].type) == "Tensor":
                arguments.given[position] = torch.tensor(value, device=CPU)
    if graph := graphs.capturing_graph():
        graph.keep(_written(schema, arguments))
    result = _call(operation, arguments)
    for key, out in named.items():
        if isinstance(out, Tensor) and out.is_cuda and out.shape != arguments.named[key].shape:
            # The kernel has resized an `out=` argument, but only its alias.
            on_host(out.resize_(arguments.named[key].shape)).copy_(arguments.named[key])
    on_card = _each(arguments.for_card, result)
    if graph:
        graph.add(
            partial(_repeat, operation, arguments.without_tensors_of_card(), _aliases(on_card))
        )
    return on_card


def _call(operation: Any, arguments: Arguments) -> Any:
    draws: Any = nullcontext()
    if torch.Tag.nondeterministic_seeded in operation.tags:
        default = torch.cuda.default_generators[arguments.cards[0]]
        draws = _drawing_from(arguments.generator or default)
    with draws:
        return operation(*arguments.given, **arguments.named)


def _written(schema: Any, arguments: Arguments) -> list[Tensor]:
    """Returns the tensors that an operation writes in place."""
    values = dict(zip((each.name for each in schema.arguments), arguments.given, strict=False))
    values |= arguments.named
    names = [each.name for each in schema.arguments if each.is_write]
    return [each for each in tree_leaves([*map(values.get, names)]) if isinstance(each, Tensor)]


def _aliases(result: Any) -> list[Tensor | None]:
    leaves = tree_leaves(result)
    return [on_host(each) if isinstance(each, Tensor) and each.is_cuda else None for each in leaves]


def _repeat(operation: Any, arguments: Arguments, outputs: list[Tensor | None]) -> None:
    for output, result in zip(outputs, tree_leaves(_call(operation, arguments)), strict=True):
        if output is not None:
            output.copy_(result)


def _kernel_of(operation: Any) -> Callable[..., Any]:
    def kernel(*given: Any, **named: Any) -> Any:
        # Modes and autocast have seen this operation already, and must not see its stand-in.
        with (
            torch._C.DisableTorchFunction(),
            torch._C._DisableTorchDispatch(),
            torch._C._DisableAutocast(),
        ):
            return _compute(operation, given, named)

    return kernel


def install(_: ModuleType) -> None:
    """Replaces every CUDA kernel of torch."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Torch warns that a kernel is overridden.
        for full_name in torch._C._dispatch_get_all_op_names():
            name, _, overload = full_name.removeprefix("aten::").partition(".")
            if not full_name.startswith("aten::") or name in LEFT_TO_TORCH:
                continue
            has_kernel = torch._C._dispatch_has_kernel_for_dispatch_key(full_name, "CUDA")
            # copy_ has one kernel for all devices, which launches CUDA's itself.
            if has_kernel or full_name == "aten::copy_":
                operation = getattr(getattr(torch.ops.aten, name), overload or "default")
                _registered.impl(operation, _kernel_of(operation), "CUDA")
    graphs.install()
    # It would load NVIDIA's CUPTI, which relies on a real driver.
    torch.autograd.profiler.profile._prepare_trace = lambda *_, **__: refuse("it has no profiler")
    # Their operations have no kernel for the CPU. Without them, torch composes plain ones.
    torch.backends.cudnn.enabled = False
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    torch.backends.cuda.enable_cudnn_sdp(False)
