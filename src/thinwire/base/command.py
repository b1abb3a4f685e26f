"""Access to the options of `thinwire run` from each process that it launches."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from typing import Any, Literal, NamedTuple

from thinwire.errors import ConfigError

VARIABLE = "THINWIRE_RUN"
"""The environment variable that holds the options, as JSON."""
LOADER_WORKER = "THINWIRE_LOADER_WORKER"
"""The environment variable that marks a data loader worker which was not forked. It holds, as
JSON, the seed that join mode has given the worker's parent."""
HOSTS = "THINWIRE_HOSTS"
"""The environment variable that holds the `StartedMachines` of a run with `--hosts`, as JSON."""
UNTRACKED = "THINWIRE_UNTRACKED"
"""The environment variable that marks a script whose trackers and uploads must reach no server."""
SETTINGS = (
    "late", "fragments", "outer_on", "residual", "buffers", "clear_residual_at_drop", "seed",
)  # fmt: skip
"""The arguments of `LocalSGD` that `--set` takes, beside the preset's own."""
ON_ROUNDS: list[Callable[[Any], None]] = []
"""Callbacks of `thinwire run`, called with each `LocalSGD` of this process, however it is made."""
UPLOAD_VETOES: list[Callable[[], bool]] = []
"""In join mode, an upload to the Hugging Face Hub is skipped if one of these returns True."""
ON_CONNECT: list[Callable[[], None]] = []
"""Callbacks of `thinwire run`, called when a script calls `connect` and so needs no patches."""


JobKind = Literal["rounds", "hook"]
"""The kind of exchange in a torch.distributed job: rounds of local steps, or the DDP hook."""


class StartedMachines(NamedTuple):
    """The machines of a run with `--hosts`.

    Args:
        names: the host name of each machine, by its number. The user's own machine is the first.
        own: the number of this process's machine.
        started_at: the time at which the user's command has started, by that machine's clock.
        job: the kind of job that their ranks form; None in join mode.
    """

    names: Sequence[str]
    own: int
    started_at: float = 0.0
    job: JobKind | None = None

    def variables(self) -> dict[str, str]:
        """Returns the environment variables from which `started_machines` reads this value."""
        return {HOSTS: json.dumps(self)}


def started_machines() -> StartedMachines | None:
    """Returns the machines of this process's run; None unless `--hosts` has started them."""
    text = os.environ.get(HOSTS)
    return StartedMachines(*json.loads(text)) if text else None


def job_of_hosts() -> JobKind | None:
    """Returns the kind of job that this process belongs to, if `--hosts` has started one."""
    machines = started_machines()
    return None if machines is None else machines.job


def command_options() -> dict[str, Any]:
    """Returns the options of `thinwire run`; {} if this process does not run under it."""
    return dict(_parsed(os.environ.get(VARIABLE) or "{}"))


@lru_cache(1)
def _parsed(text: str) -> Any:
    return json.loads(text)  # Each step asks for some option.


@contextmanager
def starting_loader_worker(seed: int | None = None) -> Iterator[None]:
    """Marks a process started inside the block as a data loader worker; see `LOADER_WORKER`."""
    os.environ[LOADER_WORKER] = json.dumps(seed)
    try:
        yield
    finally:
        os.environ.pop(LOADER_WORKER, None)


def bandwidth_limit() -> float | None:
    """Returns `--max-bandwidth` in bits per second; None if it was not given."""
    limit: float | None = command_options().get("max_bandwidth")
    return limit


def bandwidth_of_rank() -> float | None:
    """Returns `--max-bandwidth` divided equally among this machine's ranks; None if not given."""
    limit = bandwidth_limit()
    return limit and limit / int(os.environ.get("LOCAL_WORLD_SIZE", "1"))


def key_of_run(own: str | Path | None = None) -> str | Path | None:
    """Returns the key file that must encrypt the rounds of this process; None if there is none.

    Every kind of group calls this when it connects, so `--key` applies however the group is made.

    Args:
        own: the key file that the script passes, if any.

    Raises:
        ConfigError: the script and `--key` give different keys.
    """
    typed: str | None = command_options().get("key")
    if typed is None or own is None:
        return typed or own
    # Not at the top: launchers import this module, and never need a key.
    from thinwire.base.encryption import read_key_file

    first, second = read_key_file(typed), read_key_file(own)
    if first.fingerprint != second.fingerprint:
        raise ConfigError(
            f"`thinwire run --key` gives {first!r}, but the script gives {second!r}. Give both the "
            "same key, or leave one out"
        )
    return own


def shape_of_job() -> tuple[int, int]:
    """Returns the number of machines in torchrun's job, and the ranks of each."""
    ranks = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    return int(os.environ.get("WORLD_SIZE", "1")) // ranks, ranks
