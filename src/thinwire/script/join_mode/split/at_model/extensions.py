"""Notices each call of a C++ extension of torch, which may read a tensor's memory directly.

An operator that an extension registers passes through torch's dispatcher, and needs no such watch.
"""

from __future__ import annotations

import atexit
import sys
from collections.abc import Callable
from types import BuiltinFunctionType

from thinwire.base.platforms import linux
from thinwire.base.private_apis.torch import never_compiled

OWN_PACKAGES = {"torch", "torchaudio", "torchvision"}
TOOL = 4
"""An identifier in `sys.monitoring` that Python reserves for no debugger or profiler."""


def _has_loaded_extension() -> bool:
    """Returns whether some library beside torch's own takes Python's tensors."""
    libraries = linux.libraries_that_link_to("THPVariableClass")
    return any(OWN_PACKAGES.isdisjoint(path.parts[-3:]) for path in libraries)


def watch_extensions(notify: Callable[[], None]) -> None:
    """Calls `notify` before each call of a function that an extension has bound by pybind11."""
    monitoring = sys.monitoring
    if monitoring.get_tool(TOOL) is not None or not _has_loaded_extension():
        return

    def call_begins(code: object, offset: int, function: object, argument: object) -> object:
        if isinstance(function, BuiltinFunctionType):
            owner = type(function.__self__).__name__
            package = str(function.__module__).partition(".")[0]
            if (owner == "PyCapsule" or "pybind11" in owner) and package not in OWN_PACKAGES:
                notify()
                return None
        return monitoring.DISABLE  # This place in the code costs nothing from now on.

    monitoring.use_tool_id(TOOL, "thinwire")
    monitoring.register_callback(TOOL, monitoring.events.CALL, never_compiled(call_begins))
    monitoring.set_events(TOOL, monitoring.events.CALL)
    atexit.register(monitoring.set_events, TOOL, monitoring.events.NO_EVENTS)
