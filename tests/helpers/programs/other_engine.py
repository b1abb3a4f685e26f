"""A default process group whose engine is not called "gloo", so that thinwire does as beside NCCL.

Gloo does the work under that other name. It shows which branch thinwire takes, and nothing of CUDA.
"""

from __future__ import annotations

import os
from typing import Any

import torch.distributed as dist

NAME = "other"
VARIABLE = "TEST_ENGINE"
"""The environment variable in which a test names the engine for the programs that it starts."""


def register() -> None:
    """Makes `init_process_group(NAME)` work in this process."""
    dist.Backend.register_backend(NAME, dist.ProcessGroupGloo, devices=["cpu"])


def init_process_group(*given: Any, engine: str | None = None, **named: Any) -> None:
    """Makes the default group with this engine; by default with the test's, else Gloo."""
    engine = engine or os.environ.get(VARIABLE, "gloo")
    if engine == NAME:
        register()
    dist.init_process_group(engine, *given, **named)
    assert (dist.group.WORLD.name() == "gloo") == (engine == "gloo")
