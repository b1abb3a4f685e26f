"""Refuses a machine of a job that lacks a file which the first machine's script has read.

A rank without the first rank's checkpoint would begin at another step, and end at another time.
"""

from __future__ import annotations

import json
import os
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_pre_hook

from thinwire.base.private_apis.torch import default_store, never_compiled
from thinwire.coordination.machine.inputs import needed_files, why_lacking
from thinwire.errors import ConfigError

KEY = "thinwire/needed-files"
TIMEOUT = timedelta(seconds=60)
"""How long a rank waits for the first one, which may have no optimizer."""


class InputCheck:
    """Compares the ranks' files before the first step of any optimizer."""

    def __init__(self) -> None:
        self._is_due = True
        # torch iterates over its hooks while it calls one, so this one stays.
        register_optimizer_step_pre_hook(never_compiled(self._before_step))

    def _before_step(self, *_: Any) -> None:
        if not (self._is_due and dist.is_initialized()):
            return
        self._is_due = False
        own_files = needed_files()
        store = default_store()
        if dist.get_rank() == 0:
            store.set(KEY, json.dumps(own_files))
        elif os.environ.get("LOCAL_RANK", "0") == "0":
            try:
                store.wait([KEY], TIMEOUT)
            except dist.DistStoreError:
                return
            if reason := why_lacking(json.loads(store.get(KEY))):
                raise ConfigError(f"this machine is refused, since {reason}")
