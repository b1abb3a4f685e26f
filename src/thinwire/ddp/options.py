"""The settings of a wrapper's rounds, checked at its own line and not at the first step."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any

import torch.distributed as dist

from thinwire.base.arguments import close_to
from thinwire.base.watch import Watch
from thinwire.ddp import prefix
from thinwire.errors import ConfigError
from thinwire.hub.group import HubGroup
from thinwire.optimizer import LocalSGD
from thinwire.presets import Preset, isoloco, qsparse_local_sgd
from thinwire.process.group import as_group
from thinwire.runtime.group import Group
from thinwire.trainers.sites import ARGUMENT, check_size


def complete(given: Mapping[str, Any], process_group: dist.ProcessGroup | None) -> dict[str, Any]:
    """Returns the arguments of `LocalSGD` for a wrapper, and checks them before any step.

    Raises:
        ConfigError: one is unknown or wrong, or there is no process group.
    """
    for name in given.keys() - _defaults().keys():
        guess = f"; did you mean {near}?" if (near := close_to(name, list(_defaults()))) else ""
        raise ConfigError(f"DistributedDataParallel has no argument {name!r}{guess}")
    if given.get("site") is not None:
        raise ConfigError(
            "DistributedDataParallel takes no site=: the ranks of each machine are one by "
            f"themselves. For sites of another size give {ARGUMENT}="
        )
    # A teacher inside the model follows local weights. A script cannot choose, so it is only told.
    options = {
        **(prefix.options(own=given) or default_for(given)),
        "watch": Watch(frozen="warn"),
        **given,
    }
    if options.get("group") is None:
        options["group"] = process_group
    if isinstance(options["group"], Group):
        if (size := options.get(ARGUMENT)) not in (None, 1):
            raise ConfigError(f"{ARGUMENT}={size} needs a process group, not {options['group']!r}")
    else:
        if process_group is None:
            raise ConfigError(
                "DistributedDataParallel needs a process group: call "
                "torch.distributed.init_process_group() first, or give group= a Bucket, a Quorum "
                "or a HubGroup"
            )
        check_options(options)
    return options


def default_for(given: Mapping[str, Any]) -> Preset:
    """Returns the method of a script that has chosen these arguments of `LocalSGD`, and no preset.

    Example:
        >>> default_for({})["H"], default_for({"late": 2})["H"]
        ('auto', 8)
    """
    group = given.get("group")
    if isinstance(group, HubGroup) or given.keys() & {"compressor", "exchange", "outer", "ledger"}:
        # The gains of `Evened` are known only for the default's compression and a mean of all.
        return qsparse_local_sgd()
    chosen = isinstance(group, Group) or given.keys() & {"late", "fragments"}
    return isoloco(8 if chosen else "auto")


def check_options(options: Mapping[str, Any]) -> None:
    """Raises a ConfigError if these arguments of `LocalSGD` are wrong for a process group."""
    given = {**_defaults(), **options}
    group = as_group(given.pop("group"))
    check_size(given.pop(ARGUMENT))
    del given["site"], given["on_round"]
    group.settings_for(given).check()


def _defaults() -> dict[str, Any]:
    known = inspect.signature(LocalSGD.__init__).parameters.values()
    own = {each.name: each.default for each in known if each.kind is each.KEYWORD_ONLY}
    return {**own, ARGUMENT: None}
