"""Validates the arguments of thinwire's `DistributedDataParallel` before the first step."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch.distributed as dist

from thinwire.base.arguments import close_to
from thinwire.errors import ConfigError
from thinwire.local_steps.process_group.group import as_group
from thinwire.local_steps.resolve import PLAIN_SETTINGS, RANKS, resolve, resolve_ranks
from thinwire.local_steps.runtime.group import Group
from thinwire.trainers.sites import check_size

KNOWN_OPTIONS = (*PLAIN_SETTINGS, "group", "site", "on_round", RANKS)


def complete_options(
    arguments: Mapping[str, Any], process_group: dist.ProcessGroup | None
) -> dict[str, Any]:
    """Validates the script's arguments, and returns them with `group` and `ranks_per_worker` set.

    Raises:
        ConfigError: an argument is unknown or invalid, or there is no process group.
    """
    for name in arguments.keys() - KNOWN_OPTIONS:
        closest = close_to(name, KNOWN_OPTIONS)
        guess = f"; did you mean {closest}?" if closest else ""
        raise ConfigError(f"DistributedDataParallel has no argument {name!r}{guess}")
    if arguments.get("site") is not None:
        raise ConfigError(
            "DistributedDataParallel takes no site=: the ranks of each machine form one site "
            f"automatically. For sites of another size, pass {RANKS}="
        )
    settings = resolve(arguments, way="wrapper")  # Adds the command line and the defaults.
    options = {**arguments, RANKS: resolve_ranks(arguments.get(RANKS))}
    if options.get("group") is None:
        options["group"] = process_group
    if isinstance(options["group"], Group):
        # A bucket, a quorum or a hub connects single processes, and checks the settings itself.
        size = options.get(RANKS)
        if size not in (None, 1):
            raise ConfigError(f"{RANKS}={size} needs a process group, not {options['group']!r}")
    else:
        # The workers are the ranks of a torch process group.
        if process_group is None:
            raise ConfigError(
                "DistributedDataParallel needs a process group: call "
                "torch.distributed.init_process_group() first, or give group= a Bucket, a Quorum "
                "or a HubGroup"
            )
        check_size(options[RANKS])
        as_group(options["group"]).settings_for(settings).check()
    return options
