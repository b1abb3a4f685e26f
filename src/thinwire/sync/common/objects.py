"""The objects that `connect` was given, as the entries of a state that is stored or sent.

model/0/NAME     a tensor of the first module that trains; a frozen one only for an export
export/0         the metadata that `thinwire export` needs in addition to those tensors
object/2         the `state_dict` of the third object, except for the entries of the next line
object/2/KEY     an entry of any other module, or an optimizer's state of one tensor
signature        the kinds of the objects, and the shapes of their parameters
trains           the `requires_grad` of each parameter
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import LBFGS, Optimizer
from torch.optim.swa_utils import AveragedModel

from thinwire.base import tensor_file
from thinwire.base.flat import unwrapped_name
from thinwire.base.private_apis.torch import persistent_buffers
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.devices import copy_to_host
from thinwire.local_steps.worker.fingerprints import fingerprints_of, first_difference
from thinwire.local_steps.worker.held import params_of
from thinwire.local_steps.worker.statistics import layers_of
from thinwire.sync.common.entries import (
    entries_under,
    load_optimizer,
    select_parameters,
    set_option,
)
from thinwire.sync.common.wrappers import unwrapped_objects
from thinwire.sync.state.spool import release_pages
from thinwire.trainers.rollouts import tensors_in

_FROZEN = "frozen "


class ManualUpdates(Optimizer):
    """Holds the parameters of a loop that has no optimizer, and updates its weights itself."""

    def __init__(self, modules: Sequence[nn.Module]) -> None:
        trained = [
            module
            for module in modules
            if any(p.requires_grad for p in module.parameters())
            and not isinstance(module, AveragedModel)
        ]
        params = dict.fromkeys(p for module in trained for p in module.parameters())
        super().__init__([{"params": list(params)}], {})


class Objects:
    """Validates the objects that `connect` was given, and reads and loads their state.

    Attributes:
        optimizers: the objects that are optimizers, or else one `ManualUpdates`.
        has_optimizer: whether any object is an optimizer.
        device: the device of the first trained tensor.

    Raises:
        ConfigError: an object cannot be sent, or the objects cannot take synchronous steps.
    """

    def __init__(self, objects: Sequence[Any]) -> None:
        self._objects = objects = unwrapped_objects(objects)
        self._modules = {n: obj for n, obj in enumerate(objects) if isinstance(obj, nn.Module)}
        self.optimizers = [obj for obj in objects if isinstance(obj, Optimizer)]
        self.has_optimizer = bool(self.optimizers)
        if not self.has_optimizer:
            self.optimizers = [ManualUpdates(self.modules())]
        self._generators = [obj for obj in objects if _is_generator(obj)]
        self._scalers = [obj for obj in objects if isinstance(obj, torch.amp.GradScaler)]
        # The ids of the parameters that have changed or may change; a loop may freeze them later.
        self._changing_ids: set[int] = set()
        self._check()
        self.device = self.trained()[0].device
        optimized_ids = {id(p) for optimizer in self.optimizers for p in params_of(optimizer)}
        trains = {
            n: any(id(p) in optimized_ids for p in m.parameters()) for n, m in self._modules.items()
        }
        # The index of the first trained module, which is the one that `thinwire export` writes.
        self._main_index = next(number for number in trains if trains[number])
        self._trains = trains
        self._layers = [e for n, m in self._modules.items() if trains[n] for e in layers_of(m)]
        # A module that no optimizer trains, such as an EMA, may change as well.
        untrained_modules = (
            module for number, module in self._modules.items() if not trains[number]
        )
        self._changing_ids |= {id(p) for module in untrained_modules for p in module.parameters()}

    def modules(self) -> list[nn.Module]:
        """Returns the objects that are modules."""
        return [*self._modules.values()]

    def trained_modules(self) -> list[nn.Module]:
        """Returns the modules that hold a tensor of some optimizer."""
        return [module for number, module in self._modules.items() if self._trains[number]]

    def generator_states(self) -> list[Any]:
        """Returns the states of the objects that are random number generators."""
        return [_get_state(generator) for generator in self._generators]

    def set_generator_states(self, states: Sequence[Any]) -> None:
        """Restores the result of `generator_states`."""
        for generator, state in zip(self._generators, states, strict=False):
            _load_state(generator, state)

    def undoer(self, with_weights: bool) -> Callable[[], None]:
        """Returns a function that restores the objects, except for the optimizers' state.

        Args:
            with_weights: whether the trained weights are restored, too.
        """
        other_objects = [
            obj
            for number, obj in enumerate(self._objects)
            if not (isinstance(obj, Optimizer) or self._trains.get(number))
        ]
        groups = [group for optimizer in self.optimizers for group in optimizer.param_groups]
        settings = [{k: v for k, v in group.items() if k != "params"} for group in groups]
        buffers = self.buffers() + [p.data for p in self.trained() if with_weights]
        snapshot = [_get_state(obj) for obj in other_objects], buffers
        # As the memo of `deepcopy`, this puts the tensors' copies on the host.
        copies = {id(tensor): copy_to_host(tensor.detach()) for tensor in tensors_in(snapshot)}
        states, values = deepcopy(snapshot, copies)
        settings = deepcopy(settings)

        def undo() -> None:
            for obj, state in zip(other_objects, states, strict=True):
                if not isinstance(obj, torch.amp.GradScaler) or state:
                    _load_state(obj, state)
            for group, setting in zip(groups, settings, strict=True):
                for key, value in setting.items():
                    set_option(group, key, value)
            for buffer, value in zip(buffers, values, strict=True):
                if buffer.shape == value.shape:
                    buffer.data.copy_(value)

        return undo

    def trained(self, optimizer: Optimizer | None = None) -> list[Tensor]:
        """Returns the tensors that one optimizer trains now, or that any does."""
        optimizers = self.optimizers if optimizer is None else [optimizer]
        params = {id(p): p for opt in optimizers for p in params_of(opt) if p.requires_grad}
        self._changing_ids.update(params)
        return list(params.values())

    def gradients(self) -> list[Tensor]:
        """Returns the gradients that the optimizers' parameters have now."""
        groups = (group for optimizer in self.optimizers for group in optimizer.param_groups)
        return [p.grad for group in groups for p in group["params"] if p.grad is not None]

    def statistics(self) -> list[Tensor]:
        """Returns the running statistics of normalization layers."""
        return [t for layer in self._layers for t in layer.tensors() if t.is_floating_point()]

    def buffers(self) -> list[Tensor]:
        """Returns all persistent buffers of the modules."""
        named_buffers = (
            pair for module in self._modules.values() for pair in persistent_buffers(module)
        )
        return [buffer for _, buffer in named_buffers if isinstance(buffer, Tensor)]

    def weights(self) -> dict[str, Tensor]:
        """Returns the parameters that have changed or may change, keyed by their overall index."""
        params = self._parameters()
        return {str(index): p for index, p in enumerate(params) if id(p) in self._changing_ids}

    @property
    def scaler(self) -> Any:
        """The `GradScaler`; None without one."""
        return self._scalers[0] if self._scalers else None

    def loss_scale(self) -> float:
        """Returns the factor by which the gradients are scaled."""
        return float(self._scalers[0].get_scale()) if self._scalers else 1.0

    def outline(self) -> dict[str, str]:
        """Returns the kind of each object, and the shape of each parameter."""
        outline = {}
        for number, obj in enumerate(self._objects):
            kind = "Module" if number in self._modules else type(obj).__name__
            outline[f"argument {number + 1} of connect()"] = f"a {kind}"
        for number, module in self._modules.items():
            for name, p in module.named_parameters():
                outline[self._describe_parameter(number, name)] = f"of shape {tuple(p.shape)}"
        return outline

    def signature(self) -> dict[str, str]:
        """Returns the outline, and fingerprints of the frozen tensors, which are not sent."""
        signature = self.outline()
        for number, module in self._modules.items():
            frozen = fingerprints_of(module, self._changing_ids).items()
            signature |= {
                _FROZEN + self._describe_parameter(number, name): fingerprint
                for name, fingerprint in frozen
            }
        return signature

    def mismatch(self, signature: Mapping[str, str], local_phrase: str, other_phrase: str) -> str:
        """Describes how `signature` differs from these objects' signature; "" if it does not.

        `local_phrase` and `other_phrase` name the two sides in the description, such as "here".
        """
        local_signature = self.signature()
        for name in {**local_signature, **signature}:
            local_value = local_signature.get(name, "missing")
            other_value = signature.get(name, "missing")
            if local_value != other_value and not name.startswith(_FROZEN):
                return f"{name} is {other_value} {other_phrase}, and {local_value} {local_phrase}"
        # The outlines are equal, so only fingerprints can still differ.
        if frozen_name := first_difference(local_signature, signature):
            return (
                f"the {frozen_name} has other values {other_phrase}. If the loop changes it, give "
                "its module to connect() as an argument of its own"
            )
        return ""

    def entries(self, with_frozen: bool = False) -> dict[str, Any]:
        """Returns the objects' state as named entries. Tensors are not copied."""
        entries: dict[str, Any] = {"signature": self.outline()}
        entries["trains"] = [p.requires_grad for p in self._parameters()]
        for number, obj in enumerate(self._objects):
            if number in self._modules:
                entries |= self._entries_of_module(number, with_frozen)
                continue
            state = _get_state(obj)
            if isinstance(obj, Optimizer):
                entries |= {
                    f"object/{number}/{n}": param_state for n, param_state in state["state"].items()
                }
                state = {**state, "state": {}}
            entries[f"object/{number}"] = state
        return entries

    def load(self, entries: Mapping[str, Any], with_optimizers: bool = True) -> None:
        """Loads the result of `entries`; raises a ConfigError if it is from different objects."""
        if reason := self.mismatch(
            entries.get("signature", {}), "here", "in the run's stored state"
        ):
            raise ConfigError(f"{reason}. For a new run, name another folder")
        for p, trains in zip(self._parameters(), entries["trains"], strict=False):
            p.requires_grad_(trains)
            p.grad = None
        for number, obj in enumerate(self._objects):
            if number in self._modules:
                self._load_module(number, entries)
            elif not isinstance(obj, Optimizer):
                state = deepcopy(entries[f"object/{number}"])
                if obj not in self._scalers or state:  # The sender's scaler may be disabled.
                    _load_state(obj, state)
            elif with_optimizers:
                self._load_optimizer(number, entries)

    def _parameters(self) -> list[nn.Parameter]:
        return list(
            dict.fromkeys(p for module in self._modules.values() for p in module.parameters())
        )

    def _describe_parameter(self, number: int, name: str) -> str:
        suffix = f" of argument {number + 1}" if len(self._modules) > 1 else ""
        return f"parameter {unwrapped_name(name)!r}{suffix}"

    def _key(self, number: int, name: str, value: Any) -> str:
        is_exported = number == self._main_index and isinstance(value, Tensor)
        return ("model/0/" if is_exported else f"object/{number}/") + unwrapped_name(name)

    def _entries_of_module(self, number: int, with_frozen: bool) -> dict[str, Any]:
        """Returns the state entries of the module that is object `number`, without copying them."""
        module = self._modules[number]
        is_main = number == self._main_index
        state = module.state_dict(keep_vars=True)
        parameters = {name: p for name, p in state.items() if isinstance(p, nn.Parameter)}
        selected, export = select_parameters(
            [module], parameters, self._changing_ids, with_frozen and is_main
        )
        entries = {
            self._key(number, name, value): selected.get(name, value)
            for name, value in state.items()
            if name in selected or name not in parameters
        }
        return entries | {"export/0": export} if is_main else entries

    def _load_optimizer(self, number: int, entries: Mapping[str, Any]) -> None:
        optimizer = self._objects[number]
        rest = entries[f"object/{number}"]
        if len(optimizer.param_groups) != len(rest["param_groups"]):
            raise ConfigError(
                "the run's optimizer has other parameter groups than this one. Add all groups "
                "before the loop, and freeze those that train later"
            )
        casts = any(
            entries.get(self._key(index, name, p), p).dtype != p.dtype
            for index, module in self._modules.items()
            for name, p in module.named_parameters()
        )
        load_optimizer(optimizer, entries_under(entries, f"object/{number}/"), rest, casts)

    def _load_module(self, number: int, entries: Mapping[str, Any]) -> None:
        module = self._modules[number]
        state = module.state_dict(keep_vars=True)
        for name, local_value in list(state.items()):
            key = self._key(number, name, local_value)
            if key not in entries:
                del state[name]
                continue
            state[name] = entries[key]
            is_frozen = (
                isinstance(local_value, nn.Parameter) and id(local_value) not in self._changing_ids
            )
            if is_frozen and not local_value.equal(entries[key].to(local_value)):
                # The run trained this tensor before this machine joined.
                self._changing_ids.add(id(local_value))
        module.load_state_dict(state, strict=False)
        release_pages()

    def _check(self) -> None:
        """Raises a ConfigError if an object cannot be sent, or cannot take synchronous steps."""
        for number, obj in enumerate(self._objects):
            description = f"argument {number + 1} of connect(), a {type(obj).__name__},"
            has_state = hasattr(obj, "state_dict") and hasattr(obj, "load_state_dict")
            if not (has_state or _is_generator(obj)):
                raise ConfigError(
                    f"{description} lacks state_dict() or load_state_dict(). Put plain values into "
                    "a thinwire.Variables, and give options by name, as in "
                    "connect(model, optimizer, listen=7077)"
                )
            if number not in self._modules and not tensor_file.is_plain(_get_state(obj)):
                raise ConfigError(
                    f"{description} has a state_dict that only a pickle could send. Let it hold "
                    "only tensors, numbers, strings, lists and dicts"
                )
            if isinstance(obj, LBFGS):
                raise ConfigError(
                    f"{description} makes decisions from this machine's own loss. Use another "
                    "optimizer"
                )
            if isinstance(obj, Optimizer) and not _accepts_hooks(obj):
                raise ConfigError(
                    f"{description} is a wrapper whose steps connect() cannot see. Pass the "
                    "optimizer that it wraps"
                )
        in_modules = {id(p) for module in self._modules.values() for p in module.parameters()}
        if not (self.trained() and in_modules):
            raise ConfigError("connect() needs a model, with a tensor that trains")
        for p in self.trained():
            if type(p) is not nn.Parameter or p.is_complex() or id(p) not in in_modules:
                raise ConfigError(
                    "connect() needs each trained tensor as a plain, real nn.Parameter of one of "
                    f"its arguments, but a {type(p).__name__} of {p.dtype} is not. Give it every "
                    "module that trains, unsharded, after any lazy layer has run"
                )
        layers = (layer for module in self._modules.values() for layer in module.modules())
        if any(getattr(layer, "sparse", False) is True for layer in layers):
            raise ConfigError("connect() needs dense gradients: make embeddings with sparse=False")


def _accepts_hooks(optimizer: Optimizer) -> bool:
    try:
        optimizer.register_step_pre_hook(lambda *_: None).remove()
    except AttributeError:
        return False
    return True


def _is_generator(obj: Any) -> bool:
    """Returns whether an object is a random number generator of torch, NumPy or Python."""
    accessors = ("get_state", "bit_generator", "getstate")
    return not hasattr(obj, "state_dict") and any(hasattr(obj, name) for name in accessors)


def _get_state(obj: Any) -> Any:
    if not _is_generator(obj):
        return obj.state_dict()
    if hasattr(obj, "bit_generator"):
        return obj.bit_generator.state
    return obj.get_state() if hasattr(obj, "get_state") else obj.getstate()


def _load_state(obj: Any, state: Any) -> None:
    if not _is_generator(obj):
        obj.load_state_dict(state)
    elif hasattr(obj, "bit_generator"):
        obj.bit_generator.state = state
    elif hasattr(obj, "set_state"):
        obj.set_state(state)
    else:
        obj.setstate(state)
