"""Checks each kind of call of a script's models once, and keeps the results."""

from __future__ import annotations

import traceback
from collections.abc import Hashable
from weakref import WeakKeyDictionary

from torch import nn

from thinwire.base.heap import Wrapper
from thinwire.base.private_apis.module_calls import Call
from thinwire.base.private_apis.torch import is_sharded, is_transformed
from thinwire.base.system import REAL
from thinwire.coordination.plans.cut import Cut
from thinwire.script.join_mode.split.at_model.check import (
    Layout,
    NotAdditive,
    check_call,
)
from thinwire.script.join_mode.split.at_model.hooks import UserHooks
from thinwire.script.join_mode.split.at_model.rows import Arguments
from thinwire.script.join_mode.split.cuts import Recipe, choose_cut
from thinwire.script.join_mode.split.modules import BATCH_NORMS
from thinwire.script.join_mode.watch.roles import script_frames

MAX_CHECKS = 16
"""The number of kinds of call that are checked for each module. Any further one stays whole."""


class CallChecks:
    """Knows which calls of which modules can be split.

    Attributes:
        cut: how the first call that can be split is divided; None if there is none.
        refusal: why the first call that cannot be split is whole; "" if there is none.
        refuses_all: whether all further calls stay whole, for that reason.
        seconds: the time that all checks have taken.
    """

    def __init__(self) -> None:
        self.cut: Cut | None = None
        self.refusal = ""
        self.seconds = 0.0
        self.refuses_all = False
        self._hooks = UserHooks()
        self._layouts: WeakKeyDictionary[nn.Module, dict[Hashable, Layout | None]] = (
            WeakKeyDictionary()
        )

    def refuse_all(self, reason: str) -> None:
        """Keeps all further calls whole."""
        self.refuses_all = True
        self.cut = None
        self.refusal = reason

    def layout_of(self, module: nn.Module, call: Call, arguments: Arguments) -> Layout | None:
        """Returns how a call is split, and checks it if it is the first of its kind."""
        if self.refuses_all:
            return None
        layouts = self._layouts.setdefault(module, {})
        signature = arguments.signature, self._hooks.ids_in(module)
        if signature in layouts or len(layouts) >= MAX_CHECKS:
            return layouts.get(signature)
        if not _is_checkable(module, arguments):
            return None
        has_batch_norm = any(isinstance(m, BATCH_NORMS) and m.training for m in module.modules())
        cut = choose_cut(Recipe(arguments.rows, has_batch_norm=has_batch_norm), machines=2)
        if cut.reason and arguments.rows > 1:  # This is not kept: a later batch may be larger.
            self._refuse(module, f"gets too few rows: {cut.reason.partition(', and')[0]}")
            return None
        layout = layouts[signature] = self._check(module, call, arguments)
        is_first = not any(tensor.requires_grad for tensor in arguments.tensors)
        if layout is not None and is_first:
            self.cut = self.cut or cut
        return layout

    def _check(self, module: nn.Module, call: Call, arguments: Arguments) -> Layout | None:
        modules = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(None))
        if "torch.utils.checkpoint" in modules:
            self._refuse(module, "runs inside a checkpoint")
            return None
        start_time = REAL.monotonic()
        try:
            return check_call(module, call, arguments)
        except NotAdditive as error:
            self._refuse(module, str(error))
            return None
        finally:
            self.seconds += REAL.monotonic() - start_time

    def _refuse(self, module: nn.Module, fault: str) -> None:
        frame = next(script_frames())
        place = f"line {frame.f_lineno} of {frame.f_code.co_filename}"
        self.refusal = self.refusal or f"the {type(module).__name__} that {place} calls {fault}"


def _is_checkable(module: nn.Module, arguments: Arguments) -> bool:
    """Returns False if a module has nothing to train, or tensors that are not ordinary yet."""
    params = [*module.parameters()]
    tensors = (*params, *arguments.tensors)
    if any(map(nn.parameter.is_lazy, params)) or any(map(is_transformed, tensors)):
        return False
    # FSDP and DDP would take the check's passes for the script's.
    if any(map(is_sharded, params)) or any(isinstance(m, Wrapper) for m in module.modules()):
        return False
    return any(p.requires_grad for p in params)
