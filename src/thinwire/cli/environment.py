"""Brings thinwire and the options of `thinwire run` into the processes of a command."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from thinwire.base.command import VARIABLE
from thinwire.script import prefix


def variables_for(options: Mapping[str, Any]) -> dict[str, str]:
    """Returns the environment variables that a command needs in addition to this process's."""
    startup = Path(prefix.__file__).with_name("startup")
    encoded = json.dumps(options)
    # Some launchers pass on PYTHONPATH alone, so it carries the options, too; see sitecustomize.py.
    startup_paths = str(startup), str(startup / encoded.encode().hex())
    path = os.pathsep.join(filter(None, [*startup_paths, os.environ.get("PYTHONPATH")]))
    return {VARIABLE: encoded, "PYTHONPATH": path}
