"""thinwire: train one PyTorch model on machines with only Ethernet or the internet between them.

The command `thinwire run` splits each step of an unchanged script across the machines, and
compresses the gradients that they exchange. In Python, start with `connect` for your own loop,
`gradient_hook` for a DDP job, or `LocalSGD` for local steps on a slow link.

The names in the manual's API reference are public. The subpackages' other names are private, and
may move or change in any release. Each subpackage imports only those above it:

    base/           utilities, operating systems, and other libraries' private APIs
    kernels/        hot loops, in plain torch, Numba and Triton
    transport/      the network: process groups, the listener, and peer connections
    algorithm/      the two papers: compressors, exchanges, outer steps, and one round
    coordination/   membership and work plans, for both kinds of steps
    local_steps/    local steps: `LocalSGD`, and everything that runs its rounds
    snapshots/      snapshots and export
    runs/           logs of runs
    trainers/       plug-ins for Hugging Face, Lightning and Accelerate
    hub/            frozen: asynchronous training through a server
    elastic/        frozen: rounds over torchft
    sync/           synchronous steps, `connect`, and the DDP hook
    script/         unchanged scripts: the patches of `thinwire run`
    cli/            the commands, and the launcher
"""

from __future__ import annotations

from importlib import import_module
from pkgutil import iter_modules
from typing import TYPE_CHECKING, Any

from thinwire.base import value as _value
from thinwire.version import __version__ as __version__

if TYPE_CHECKING:
    from thinwire._api import *  # noqa: F403

# Stored settings may name a baseline, in a process that has not imported it.
_value.LAZY_IMPORTS.append(lambda: import_module("thinwire.algorithm.baselines"))


def __getattr__(name: str) -> Any:
    # Torch takes seconds to import: the command line answers, and stops at Ctrl-C, before that.
    modules = {module.name for module in iter_modules(__path__)}  # noqa: F405
    if name in modules:
        return import_module(f"thinwire.{name}")
    names = import_module("thinwire._api")
    if name != "__all__" and name not in names.__all__:
        near = import_module("thinwire.base.arguments").close_to(name, names.__all__)
        guess = f"; did you mean {near}?" if near else ""
        raise AttributeError(f"module 'thinwire' has no attribute {name!r}{guess}")
    # Kept, since to look through the folder takes a millisecond each time.
    globals()[name] = found = getattr(names, name)
    return found


def __dir__() -> list[str]:
    return sorted({*globals(), *import_module("thinwire._api").__all__})
