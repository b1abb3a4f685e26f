"""`join()` inside a site: a rank that has run out of inputs follows the ranks that have not.

It answers DDP's collectives, as under DDP. But it also exchanges a part of the model in each round,
so after every step it receives the weights, and counts the step. Once no rank of the site has
inputs left, they all wait for the other sites in torch's own loop; see `wrapper.UnevenInputs`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.join import Join, Joinable

from thinwire.errors import ConfigError
from thinwire.replica.held import params_of
from thinwire.trainers.site_ddp import SiteDDP

if TYPE_CHECKING:
    from thinwire.trainers.attach import Attached

DONE, FORWARD, STEP, FIRST_STEP = range(4)
"""What a rank tells its site: it has no inputs left, or what it does next."""
NO_STEP = (
    "this rank has taken no step inside join(), so it has no rounds in which to follow the others. "
    "Give every rank at least one batch"
)


class SiteJoin:
    """One `with model.join():` block of a site.

    Cost: a sum of three numbers in the site before each forward pass and after each step. While
    some rank has run out of inputs, also a broadcast of the model after each step.

    Args:
        ddp: averages the site's gradients.
        options: the keyword arguments of `Join`.
    """

    def __init__(self, ddp: SiteDDP, options: Mapping[str, Any]) -> None:
        self._ddp, self._site, self._options = ddp, ddp.site, options
        self._device = next(ddp.parameters()).device
        # The global rank from which the others have received the last step, if any has.
        self._source: int | None = None
        if ddp.prepare():
            self.reducer_is_new()
        ddp.joining = self

    def reducer_is_new(self) -> None:
        """Sets DDP up for uneven inputs; the constructor of `Join` does so."""
        Join([self._ddp], **self._options)

    def forward_begins(self) -> None:
        """Tells the ranks without inputs to answer the collectives of a pass."""
        self._tell(FORWARD)

    def first_step_begins(self) -> None:
        """Tells them that rounds are made, which they cannot do without a step of their own."""
        self._tell(FIRST_STEP)

    def stepped(self, rounds: Attached) -> None:
        """Sends them the weights after a local step."""
        _, source, some_are_done = self._tell(STEP)
        if some_are_done:
            self._send_weights(rounds, source)

    def follow(self, rounds: Callable[[], list[Attached]]) -> None:
        """Follows the site's other ranks until none has inputs left.

        Raises:
            ConfigError: this rank has no rounds yet.
        """
        ddp = self._ddp
        while (told := self._tell(DONE))[0] != DONE:
            if told[0] == FORWARD:
                # DDP counts the ranks that have inputs.
                dist.all_reduce(torch.zeros(1, device=self._device), group=self._site.group)
                ddp.join_hook(**self._options).main_hook()
            elif told[0] == FIRST_STEP or not rounds():
                raise ConfigError(NO_STEP)
            else:
                rounds()[0].follow_step(lambda own: self._send_weights(own, told[1]))
        if self._source is not None:
            self._send_moments(rounds()[0].inner, self._source)

    def end(self) -> None:
        """Lets DDP run as it does outside the block."""
        self._ddp.joining = None
        Joinable.__init__(self._ddp)

    def _tell(self, what: int) -> list[int]:
        """Returns what the ranks with inputs do, the last of them, and whether some have none."""
        own = [what, -1 if what == DONE else dist.get_rank(), what == DONE]
        told = torch.tensor(own, device=self._device)
        dist.all_reduce(told, dist.ReduceOp.MAX, self._site.group)
        return told.tolist()

    def _send_weights(self, rounds: Attached, source: int) -> None:
        self._source = source
        for _, p in rounds.worker.named:
            sent = p.detach().contiguous()
            dist.broadcast(sent, source, self._site.group)
            if sent.data_ptr() != p.data_ptr():
                p.detach().copy_(sent)

    def _send_moments(self, inner: torch.optim.Optimizer, source: int) -> None:
        """Gives all ranks the state of the optimizer that has taken all steps.

        With their own they would take different steps in the next epoch.
        """
        params = params_of(inner)
        # On the host: a pickled tensor would return to the device of its sender.
        sent: list[Any] = [None]
        if dist.get_rank() == source:
            states = (inner.state.get(p, {}).items() for p in params)
            sent = [[{n: v.cpu() if isinstance(v, Tensor) else v for n, v in s} for s in states]]
        dist.broadcast_object_list(sent, source, self._site.group)
        for p, theirs in zip(params, sent[0], strict=True):
            for name, value in theirs.items():
                device = getattr(inner.state[p].get(name), "device", p.device)
                inner.state[p][name] = value.to(device) if isinstance(value, Tensor) else value
