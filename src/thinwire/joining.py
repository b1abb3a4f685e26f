"""How a worker joins the others: they compare their settings, and start from one model."""

from __future__ import annotations

import json
import logging
from typing import Any
from weakref import finalize

import torch
import torch.distributed as dist
from isal.isal_zlib import crc32
from torch import nn

from thinwire import advice, flat, model
from thinwire.compress import ByTensor
from thinwire.errors import ConfigError
from thinwire.exchange.agree import agree, digest, hello
from thinwire.exchange.chain import adopt, broadcast
from thinwire.membership import (
    ON_SEAT,
    ElasticGroup,
    Group,
    Membership,
    SiteGroup,
    check_sums,
    ranks_across,
)
from thinwire.model import TrackedModel, named_buffers
from thinwire.site import all_in_site, difference_in_site, is_sharded, local
from thinwire.timed import check_site
from thinwire.transport import Alone, CommCoroutine
from thinwire.transport.base import at_site
from thinwire.value import Deadline, Watch, of_kind
from thinwire.version import __version__
from thinwire.wire.frame import Address
from thinwire.worker import Worker

LOG = logging.getLogger("thinwire")


class Joining:
    """Joins a worker to its group, and again if the program creates the process group later.

    Args:
        worker: a new one.
        group: the workers, as `LocalSGD` takes them.
        site: the ranks that hold the worker's replica, as `LocalSGD` takes them.

    Raises:
        ConfigError: settings disagree with each other or with another rank's; on every rank.
    """

    def __init__(self, worker: Worker, group: Group | ElasticGroup, site: SiteGroup) -> None:
        self._worker, self._group, self._site = worker, group, site
        self._model_hooked = self._advised = self._warned_of_inner = False
        self._across = None if isinstance(group, ElasticGroup) else ranks_across(group)
        if len(self._across or ()) > 1:
            advice.show_log()
        self._connect()
        # Without a process group this worker trains alone, unless the program creates one before
        # the first step.
        self._awaits_group = group is None and isinstance(worker.members.transport, Alone)
        finalize(worker, worker.unsent.ended)

    def _connect(self) -> None:
        worker, watch = self._worker, self._worker.settings.watch
        for module in model.gathers_weights(worker.given):
            # An evaluation may have left whole parameters gathered; the rounds need the shards.
            module.reshard()
        deadline = watch.deadline if isinstance(watch, Watch) else Deadline()
        problem = None
        if not isinstance(worker.given, nn.Module):
            try:
                # A generator can be read only once.
                worker.given = model.tensors_of(worker.given)
            except ConfigError as error:
                worker.given, problem = [], error
        members = Membership(worker.given, self._group, self._site, deadline, problem)
        worker.members = members
        with members.keeping_problem():
            members.check()
            self._prepare()
        if members.transport is not None:
            worker.run_coroutine(join(worker))
        elif members.elastic is not None and (members.problem is None or members.site.size > 1):
            members.elastic.join(worker)
        else:
            members.check()

    def _prepare(self) -> None:
        """Checks the settings and the model, and starts from its parameters."""
        worker, settings, members = self._worker, self._worker.settings, self._worker.members
        of_kind("LocalSGD", "optimizer", worker.inner, torch.optim.Optimizer)
        settings.check()
        check_sums(self._group, settings.exchange)
        given = worker.given
        if (
            isinstance(given, nn.Module)
            and members.transport is not None
            and not self._model_hooked
        ):
            hook = advice.SaveHook(worker.unsent)
            given.register_state_dict_pre_hook(hook)  # type: ignore[no-untyped-call]
            self._model_hooked = True
        named = model.named_parameters(given)
        buffers = named_buffers(given, settings.buffers)
        model.check_same(named, worker.inner)
        model.check_finite(named)
        # A worker that joins an elastic group later has buffers that have seen other data.
        together = members.elastic is None
        alone = together and members.N == 1
        worker.still = [] if alone else model.named_still(given, buffers=together)
        worker.sums = model.summed(worker.still)
        worker.tensors = model.described(named, "parameter", members.site)
        worker.tensors += model.described(buffers, "buffer", members.site)
        worker.agreed_settings = settings.to_json(members.N, members.site.size)
        check_site(settings.H, settings.late, members.site.size)
        if isinstance(settings.compressor, ByTensor):
            settings.compressor.check([name for name, _ in named])
        worker.take_in(TrackedModel(given, worker.inner, members.site), buffers)

    def check_group(self) -> None:
        """Joins a process group that was created late; warns once where LocalSGD saves nothing.

        Raises:
            ConfigError: this worker sits on a `Seat`; its `LockStep` steps it.
        """
        members = self._worker.members
        if members.is_simulated:
            raise ConfigError(ON_SEAT)
        if self._awaits_group and dist.is_available() and dist.is_initialized():
            self._awaits_group = False
            if self._advised:
                advice.warn(
                    "init_process_group() was called after this LocalSGD had taken steps, so it "
                    "continues to train alone. Call it before the first step"
                )
            else:
                self._connect()
                self._across = ranks_across(None)
        if self._advised:
            return
        self._advised = True
        if self._awaits_group and advice.launched_with_others():
            advice.warn(
                "this program was launched with other ranks, but no process group exists: each "
                "rank trains alone. Call torch.distributed.init_process_group() first"
            )
        self._warn_of_gradients()

    def _warn_of_gradients(self) -> None:
        members = self._worker.members
        if not members.is_first or members.N < 2 or self._across is None:
            return
        if advice.gradient_senders([p for _, p in self._worker.named], self._across):
            way_out = (
                "Use the module without DistributedDataParallel (model.module)"
                if members.site.size == 1
                else "Give it only the ranks of one site: process_group=mesh['gpus'].get_group()"
            )
            if self._worker.progress is not None:
                self._worker.progress.sends_gradients = True
            advice.warn(
                "DistributedDataParallel wraps this model over the same ranks: it sends whole "
                f"gradients at every step, so LocalSGD saves nothing. {way_out}"
            )

    def stepped_by_others(self) -> None:
        """Warns once that no round follows if the program steps the inner optimizer itself."""
        # The next round sends what such steps learned; that is not a change by the program.
        self._worker.tracked.learned()
        # Every rank that does it warns, since the other ranks may call the right step().
        members = self._worker.members
        if members.N > 1 and members.transport and not self._warned_of_inner:
            self._warned_of_inner = True
            advice.warn(
                "the inner optimizer's step() was called: LocalSGD counts no local step, and runs "
                "no round. Call step() of the optimizer that LocalSGD returned"
            )


def join(worker: Worker) -> CommCoroutine[None]:
    """Agrees with all ranks on the settings and starts from rank 0's parameters and buffers."""
    members = worker.members
    if members.N == members.site.size == 1:
        members.check()
    if members.site.size > 1:
        yield from _join_site(worker)
    members.run, equal, apart = yield from worker.as_one(agree(handshake(worker), *worker.place))
    for number in apart:
        yield from adopt(local(worker.still[number][1]), members.run, *worker.place)
    if apart:
        worker.shared.begin()
    if not equal:
        worker.restart((yield from broadcast(worker.state.anchor, members.run, 0, *worker.place)))
    yield from worker.hand_on()
    if members.is_first:
        for note in worker.notes:
            LOG.info(note)
        if members.N > 1 and not members.is_simulated:
            worker.progress = advice.announce(worker)


def join_site(worker: Worker) -> CommCoroutine[None]:
    """Agrees with the ranks of this site, before they join an elastic group as one worker.

    Raises:
        ConfigError: a rank's settings are broken, or the ranks' settings differ; on all ranks.
    """
    if worker.site.size > 1:
        yield from _join_site(worker)
    yield from worker.as_one(_checked(worker))


def _checked(worker: Worker) -> CommCoroutine[None]:
    worker.members.check()
    yield from ()


def _join_site(worker: Worker) -> CommCoroutine[None]:
    """Agrees with the ranks of this site; tensors that each holds whole start as rank 0's."""
    site, members, info, held = worker.site, worker.members, handshake(worker), []
    if members.problem is None:
        held = [p for _, p in [*worker.named, *worker.still] if not is_sharded(p)]
        info |= {"shares": worker.spans.shares, "alike": [digest(p) for p in held]}
    infos = yield from all_in_site(info, site, Address(0, 0, 0), problems=True)
    if (error := difference_in_site(infos)) is not None:
        members.problem = members.problem or ConfigError(error)
    if members.problem is not None or any("problem" in info for info in infos):
        return
    members.site_run = crc32(json.dumps([info["tensors"] for info in infos]).encode())
    alike = zip(*(info["alike"] for info in infos), strict=True)
    apart = [p for p, hashes in zip(held, alike, strict=True) if len(set(hashes)) > 1]
    for p in apart:
        yield from at_site(adopt(p, members.site_run, site.rank, site.size))
    if apart:
        worker.sums = model.summed(worker.still)
        worker.shared.begin()
        worker.restart(flat.read(worker.params, out=worker.state.anchor))


def handshake(worker: Worker) -> dict[str, Any]:
    """Returns what this worker sends to the others when it joins them, as JSON."""
    if worker.members.problem is not None:
        return {"problem": str(worker.members.problem)}
    # `watch` may change from one start to the next, but must be equal on all ranks.
    settings = {**worker.agreed_settings, "watch": worker.settings.watch.to_json()}
    return hello(__version__, settings, worker.tensors, worker.state.anchor, worker.sums)
