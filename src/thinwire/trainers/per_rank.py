"""`tw.PerRank` lets `torch.distributed.checkpoint` save state that differs between ranks.

By itself torch assumes that plain tensors of one name are equal on all ranks, and saves only one.
"""

from __future__ import annotations

import io
import re
import sys
from typing import Any, Protocol

import torch.distributed as dist

from thinwire.base import tensor_file
from thinwire.base.private_apis.torch import loading_checkpoint
from thinwire.base.warning import warn
from thinwire.errors import ConfigError
from thinwire.local_steps.optimizer import LocalSGD


class Stateful(Protocol):
    """Anything with a state, such as a `LocalSGD`, a scheduler or a random number generator."""

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state_dict: Any) -> Any: ...


class PerRank:
    """Makes `torch.distributed.checkpoint` save each rank's own state, and return it to that rank.

    Args:
        held: a `LocalSGD`, the result of `attach`, or anything else whose state differs by rank.

    Example:
        >>> import thinwire as tw, torch
        >>> model = torch.nn.Linear(4, 1)
        >>> inner = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> rounds = tw.attach(model, inner, **tw.qsparse_local_sgd(H=2))
        >>> list(PerRank(rounds).state_dict())
        ['rank0']
        >>> # torch.distributed.checkpoint.save({"model": ..., "rounds": tw.PerRank(rounds)}, ...)
    """

    def __init__(self, held: Stateful) -> None:
        self._held = held
        there = dist.is_available() and dist.is_initialized()
        self._rank, self._N = (dist.get_rank(), dist.get_world_size()) if there else (0, 1)
        self._name = f"rank{self._rank}"

    def state_dict(self) -> dict[str, bytes]:
        """Returns this rank's state as one entry, under this rank's own name.

        Raises:
            ConfigError: a checkpoint of fewer ranks is being loaded; raised on every rank.
        """
        if (saved := _saved_ranks()) is not None and saved < self._N:
            raise ConfigError(
                f"this checkpoint was saved by {saved} ranks, but this run has {self._N}. Start as "
                "many ranks, or use thinwire.Snapshots, which divides updates that were not sent "
                "yet among other ranks"
            )
        if saved is None and isinstance(self._held, LocalSGD) and self._held.mixes_models:
            warn(
                "unsent-steps",
                "the ranks' models differ by local steps, and torch.distributed.checkpoint would "
                "save parts of each as one model. Save it inside `with optimizer.agreed_model():`; "
                "in gossip use agreed_model(mean=True)",
            )
        file = io.BytesIO()
        tensor_file.save(self._held.state_dict(), file)
        return {self._name: file.getvalue()}

    def load_state_dict(self, state_dict: dict[str, bytes]) -> None:
        """Restores the state that this rank saved.

        Raises:
            ConfigError: the checkpoint holds no state of this rank.
        """
        if self._name not in state_dict:
            raise ConfigError(
                f"this checkpoint holds {', '.join(state_dict)}, but nothing of {self._name}. "
                "Start as many ranks, or use thinwire.Snapshots, which divides updates that were "
                "not sent yet among other ranks"
            )
        file = io.BytesIO(state_dict[self._name])
        self._held.load_state_dict(tensor_file.load(file, with_classes=True))


def _saved_ranks() -> int | None:
    """Returns how many ranks saved the entry that torch is about to load, or None if it is saving.

    Torch first asks for the state, to see what to read. On ranks that the checkpoint lacks it would
    then stop with "Missing key", while the others wait.
    """
    if (loading := loading_checkpoint(sys._getframe(2))) is None:
        return None
    reader, key = loading
    names = reader.read_metadata().state_dict_metadata
    own = re.compile(re.escape(key) + r"\.rank\d+")
    # If the checkpoint holds nothing of that name, torch's own error message is right.
    return sum(own.fullmatch(name) is not None for name in names) or None
