"""The hooks through which a module's `state_dict` and `load_state_dict` reach `AgreedModel`."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any
from weakref import WeakValueDictionary, ref

from torch import Tensor, nn

from thinwire.base.private_apis.torch import own_buffers, own_parameters
from thinwire.local_steps.runtime.agreed_copies import Copy, follow
from thinwire.local_steps.runtime.agreed_loads import Loads
from thinwire.local_steps.runtime.agreed_reads import Reads


class HookOfOneModel[T]:
    """A hook of one module; it does nothing in a copy of the module or after unpickling.

    In a copy it is replaced by a callable that accepts any arguments, and does not need thinwire.
    """

    def __init__(self, owner: T) -> None:
        # The optimizer must be freed when the script drops it, though the model lives on.
        self._owner = ref(owner)

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return nullcontext().__exit__

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (nullcontext(), "__exit__")


class StateHook(HookOfOneModel[Reads]):
    """Replaces the tensors in a module's `state_dict` with copies from the global model."""

    def __init__(self, agreed: Reads) -> None:
        super().__init__(agreed)
        self._into: Any = None
        self._live: set[int] | None = None
        self._buffers: dict[int, Tensor] = {}
        self._copies: list[Copy] = []
        self._made: WeakValueDictionary[int, Tensor] = WeakValueDictionary()

    def __call__(self, module: nn.Module, state: dict[str, Any], prefix: str, _: Any) -> None:
        """Replaces this module's own tensors in `state`."""
        if (agreed := self._owner()) is None or not agreed.in_states:
            return
        if self._into is None or self._into() is not state:
            # Tied weights stay one tensor in the state, too.
            self._into, self._made = ref(state), WeakValueDictionary()
            self._live = agreed.state_is_read()
            self._buffers = {} if self._live is None else agreed.buffers()
            self._copies = []
        if self._live is None:
            return
        for name, tensor in (*own_parameters(module).items(), *own_buffers(module).items()):
            held = state.get(prefix + name)
            if tensor is None or held is None or held is tensor or id(tensor) in self._live:
                # With keep_vars=True the script asks for the parameters themselves.
                continue
            copied = self._made.get(id(tensor))
            if copied is None and (copied := agreed.of(tensor, self._buffers)) is not None:
                agreed.hand_out(copied)
                follow(Copy(tensor, copied), self._copies)
            if copied is not None:
                state[prefix + name] = self._made[id(tensor)] = copied


class BeforeLoadHook(HookOfOneModel[Loads]):
    """Lets `Loads` know that a module's state is about to be loaded."""

    def __call__(self, module: nn.Module, *_: Any) -> None:
        """Calls `Loads.model_is_loaded` for the module."""
        if (agreed := self._owner()) is not None:
            agreed.model_is_loaded(module)


class AfterLoadHook(HookOfOneModel[Loads]):
    """Lets `Loads` know that a module's state was loaded."""

    def __call__(self, module: nn.Module, _: Any) -> None:
        """Calls `Loads.model_loaded` for the module."""
        if (agreed := self._owner()) is not None:
            agreed.model_loaded(module)
