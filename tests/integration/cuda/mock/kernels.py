"""Runs thinwire's Triton kernels on the mock's cards.

Triton's interpreter is too slow for a training run. So by default a launch is only checked, and the
CPU's kernel of the same operation fills in the result. All code around the launches still runs, and
allocates and copies as on a card. With MOCK_CUDA_INTERPRET=1 the interpreter runs the kernels.
"""

from __future__ import annotations

import dataclasses
import functools
import os
import threading
from collections.abc import Callable
from importlib import import_module
from types import ModuleType
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map
from triton.runtime.interpreter import InterpretedFunction

from tests.integration.cuda.mock import graphs, launches, library, refuse
from tests.integration.cuda.mock.operations import on_host, wait_for_stream
from thinwire import kernels
from thinwire.kernels import cpu, fallback, selfcheck
from thinwire.kernels.gradient_format import Sections
from thinwire.kernels.gradient_tiles import MeanScaling, PendingGradient

_interpreting = threading.Lock()  # The interpreter keeps its state in globals.


def _interprets() -> bool:
    return os.environ.get("MOCK_CUDA_INTERPRET") == "1"


def _check_address(tensor: Tensor, card: int, kernel: str) -> None:
    if tensor.numel() and library().mock_card_of(tensor.data_ptr()) != card:
        refuse(f"{kernel} was given a host address, or one of another card than cuda:{card}")


def _launch(kernel: Any, interpret: Any, *given: Any, **named: Any) -> None:
    # Triton launches on the thread's current card, wherever the tensors are.
    card = torch.cuda.current_device()
    for value in (*given, *named.values()):
        if isinstance(value, Tensor):
            _check_address(value, card, kernel.fn.__name__)
    if graphs.capturing_graph():
        refuse(f"{kernel.fn.__name__} was captured, with a table of addresses in the host's memory")
    launches[kernel.fn.__name__] += 1
    wait_for_stream(card)
    if _interprets():
        with _interpreting:
            interpret(kernel, *_aliases(given), **named)
    elif not kernel.fn.__module__.startswith("thinwire.kernels.gpu."):
        refuse(f"a kernel was launched that the mock does not compute: {kernel.fn.__name__}")


def _address_of(tensor: Tensor) -> int:
    """Checks an address that a kernel will read from a table, where a launch cannot see it."""
    _check_address(tensor, max(tensor.get_device(), 0), "a table of parameters")
    return tensor.data_ptr()


def _addresses_of(tensors: Any) -> Any:
    for tensor in tensors:
        if tensor is not None:
            _address_of(tensor)
    return tensors.addresses


def _aliases(value: Any) -> Any:
    """Returns arguments with CPU tensors in place of the card's. The mock counts no copy for it."""
    if isinstance(value, kernels.PendingUpdate | kernels.Entries):
        parts = (getattr(value, field.name) for field in dataclasses.fields(value))
        return type(value)(*(_aliases(part) for part in parts))
    if isinstance(value, PendingGradient | MeanScaling | Sections):
        return type(value)(*map(_aliases, value))
    if isinstance(value, tuple | list):
        return tuple(_aliases(part) for part in value)
    return on_host(value) if isinstance(value, Tensor) and value.is_cuda else value


def _fill(garbage: Any, right: Any) -> Any:
    """Writes the CPU's result to where the card's operation has put its own."""
    if isinstance(garbage, Tensor) and garbage.is_cuda:
        on_host(garbage).copy_(right)
        return garbage
    return right


def _operate(name: str, device: torch.device, on_card: Callable[..., Any], *given: Any) -> Any:
    if _interprets():
        return on_card(*given)
    wait_for_stream(device.index)
    if name not in fallback._CHANGING:
        right = getattr(cpu, name)(*_aliases(given))
        return tree_map(_fill, on_card(*given), right)
    # The card's operation may write garbage into its first argument, so the CPU changes a copy.
    changed = _cloned(_aliases(given[0]))
    right = getattr(cpu, name)(changed, *_aliases(given[1:]))
    garbage = on_card(*given)
    fallback._write_back(_aliases(given[0]), changed)
    return tree_map(_fill, garbage, right)


def _cloned(value: Any) -> Any:
    if isinstance(value, kernels.PendingUpdate):
        anchor, params, residual = _cloned((value.anchor, value.params, value.residual))
        return kernels.PendingUpdate(anchor, params, residual, value.decay)
    if isinstance(value, PendingGradient):
        gradients, residuals = _cloned((value.gradients, value.residuals))
        return value._replace(gradients=gradients, residuals=residuals)
    return tree_map(lambda part: part if part is None else part.clone(), value)


def _write_index(on_card: Any, index: Tensor, *groups: Any) -> tuple[Tensor, Tensor]:
    room, size = on_card(index, *groups)
    if not _interprets():
        section = cpu.encode_index(on_host(index), *groups)
        on_host(room)[: len(section)] = section
        on_host(size)[0] = len(section)
    return room, size


def _read_index(on_card: Any, data: Tensor, body: Tensor, begin: int, *rest: Tensor) -> Any:
    found = on_card(data, body, begin, *rest)
    if found is not None and not _interprets():
        *groups, broken = rest
        index, _, _ = cpu.decode_index(data, *groups)
        if index is None:
            on_host(broken).fill_(1)
        on_host(found[0]).copy_(0 if index is None else index)
    return found


def install(gpu: ModuleType) -> None:
    """Puts the mock under `thinwire.kernels.gpu`."""
    InterpretedFunction.run = functools.partialmethod(_launch, InterpretedFunction.run)
    pending = import_module(f"{gpu.__name__}.pending")
    pending.address_of = _address_of
    pending.addresses_of = _addresses_of

    bound = gpu.bound
    gpu.bound = lambda name, device: functools.partial(_operate, name, device, bound(name, device))

    # Without the interpreter, each process would spend seconds comparing the CPU with itself.
    if not _interprets():
        selfcheck.fault = selfcheck.gradient_fault = lambda *_: ""

    # The wire calls these two directly, and not through the table of operations.
    index = import_module(f"{gpu.__name__}.index")
    index.write_index = functools.partial(_write_index, index.write_index)
    index.read_index = functools.partial(_read_index, index.read_index)
