"""Scripts that name thinwire themselves, under `thinwire run --key`."""

from __future__ import annotations

import json
import os
from typing import Any

from tests.integration.groups.ways import Me
from thinwire.base.command import VARIABLE
from thinwire.base.encryption import SharedKey


def with_key(me: Me, script: Any, keys: list[str], **given: Any) -> int:
    """Runs a job with the command's environment; returns how many messages it has encrypted."""
    options = {"preset": None, "arguments": {}, "settings": {}, "key": keys[me.rank]}
    os.environ[VARIABLE], encrypt, calls = json.dumps(options), SharedKey.encrypt, []
    SharedKey.encrypt = lambda *args, **named: calls.append(1) or encrypt(*args, **named)
    script(me, **given)
    return len(calls)
