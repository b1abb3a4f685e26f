"""Sends the training state other than weights to a machine that joins a run with local steps.

    handovers/0.1.7    in training 0, for the machines that plan 7 of optimizer 1 has admitted

A *plan* lists the run's members and their shares. All machines learn of a new one in the same round
(exchange of updates). The first of the existing machines then stores its state, and the new
machines read it.
"""

from __future__ import annotations

import io
from contextlib import suppress
from typing import Any

import torch
from torch.optim import Optimizer

from thinwire.base import tensor_file
from thinwire.base.heap import objects_of
from thinwire.base.log import LOG
from thinwire.coordination.membership.arrival import ASSUMED_LINK
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.store.calls import Create, Names, Pause, Remove, StoreCoroutine, get, now
from thinwire.errors import ThinwireError
from thinwire.local_steps.join_protocol.rounds.protocol import JoinProtocol
from thinwire.local_steps.worker.held import params_of
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.optimizers.learned import (
    load_state,
    read_learned,
    state_of,
    write_learned,
)
from thinwire.script.join_mode.process.machine import own_ranks
from thinwire.script.join_mode.process.store import open_driver, own_training
from thinwire.trainers.rollouts import tensors_in
from thinwire.trainers.site_join import OPEN_BLOCKS
from thinwire.trainers.values import broadcast_value

FOLDER = "handovers"
MAX_SECONDS = 5.0
MAX_BYTES = 1 << 28
"""An optimizer's state is sent only if it takes at most `MAX_SECONDS`, and fits in `MAX_BYTES`."""
TIMEOUT = 3 * MAX_SECONDS
POLL_INTERVAL = 0.1


class Handover:
    """Sends one optimizer's training state to new machines, or receives it on a new machine.

    Args:
        data: the objects that follow the script's data.
        protocol: runs the optimizer's rounds.
        is_late: whether the run has taken steps that this script has not.
    """

    def __init__(self, data: MachineData, protocol: JoinProtocol, is_late: bool) -> None:
        self._data = data
        self._protocol = protocol
        self._is_late = is_late
        self._last_plan = protocol.state.assignment.newest

    def step_ends(self, optimizer: Optimizer) -> None:
        """Runs on all ranks, after each step at which the script is not behind the run."""
        old_plan = self._last_plan
        plan = self._last_plan = self._data.division.plans[-1]
        machine = self._data.machine
        senders = sorted({*old_plan.active_machines} & {*plan.members})
        newcomers = {*plan.members} - {*old_plan.members}
        if plan == old_plan or not senders or not newcomers:
            return
        if machine == senders[0] and own_ranks()[0] == 0:
            with suppress(ThinwireError):  # The newcomer has warmed up, so the state is optional.
                self._send_state(optimizer, plan)
        elif self._is_late and machine not in old_plan.members and not OPEN_BLOCKS:
            self._is_late = False
            self._receive_state(optimizer, plan)

    def _object_name(self, plan: Plan) -> str:
        return f"{own_training().number}.{self._protocol.phase.optimizer}.{plan.number}"

    def _send_state(self, optimizer: Optimizer, plan: Plan) -> None:
        payload: dict[str, Any] = {"learned": read_learned(optimizer, self._data.activity.fit)}
        payload["scalers"] = [scaler.state_dict() for scaler in _scalers(optimizer)]
        # Reading a sharded optimizer's state is a collective, and the state differs between ranks.
        if own_ranks()[1] == 1 and self._protocol.may_pause and self._is_affordable(optimizer):
            state = state_of(optimizer)
            payload |= {"optimizer": state} if tensor_file.is_plain(state) else {}
        file = io.BytesIO()
        tensor_file.save(payload, file)
        open_driver(timeout=0.0).drive(_store(self._object_name(plan), file.getvalue()))

    def _is_affordable(self, optimizer: Optimizer) -> bool:
        size = sum(tensor.nbytes for tensor in tensors_in([*optimizer.state.values()]))
        probed = self._protocol.state.probed
        seconds = size / ASSUMED_LINK if probed is None else probed.of(size)
        return size <= MAX_BYTES and seconds <= MAX_SECONDS

    def _receive_state(self, optimizer: Optimizer, plan: Plan) -> None:
        rank, size = own_ranks()
        payload: dict[str, Any] = {}
        if rank == 0:
            with suppress(ThinwireError, ValueError):
                data = open_driver(timeout=0.0).drive(_await(self._object_name(plan)))
                payload = tensor_file.load(io.BytesIO(data)) if data else {}
        if size > 1:
            payload.pop("optimizer", None)
            payload = broadcast_value(payload, params_of(optimizer)[0].device)
        if (state := payload.get("optimizer")) is not None:
            load_state(optimizer, state.pop("state"), state)
        write_learned(optimizer, self._data.activity.fit, payload.get("learned", {}))
        for scaler, state in zip(_scalers(optimizer), payload.get("scalers", ()), strict=False):
            scaler.load_state_dict(state)
        if rank == 0 and "optimizer" in payload:
            LOG.info("this machine has taken over the optimizer's state of the run")


def _scalers(optimizer: Optimizer) -> list[Any]:
    scalers = objects_of(torch.amp.GradScaler, optimizer)  # type: ignore[attr-defined, unused-ignore]
    return [scaler for scaler in scalers if scaler.is_enabled()]


def _store(name: str, data: bytes) -> StoreCoroutine[None]:
    """Stores a handover, after removing this optimizer's earlier ones."""
    prefix = name.rpartition(".")[0] + "."
    older = [stored for stored in (yield Names(FOLDER)) if stored.startswith(prefix)]
    yield Remove(tuple(f"{FOLDER}/{stored}" for stored in older))
    yield Create(f"{FOLDER}/{name}", data)


def _await(name: str) -> StoreCoroutine[bytes | None]:
    start_time = yield from now()
    while (data := (yield from get(f"{FOLDER}/{name}"))) is None:
        if (yield Pause(POLL_INTERVAL)) - start_time > TIMEOUT:
            break
    return data
