"""The *noticeboard* of join mode: short texts that machines post in the run's store, to compare.

machines/checks/saved/2    the incarnation of machine 2, and its text on the topic "saved"

An *incarnation* is one start of a machine's command. A text from an earlier start is ignored.
"""

from __future__ import annotations

from collections.abc import Container
from contextlib import suppress
from functools import cached_property

from thinwire.coordination.machine.channel import RUNNING, Channel
from thinwire.coordination.machine.identity import MachineId
from thinwire.coordination.store.calls import Get, StoreCoroutine, replace_object
from thinwire.coordination.store.driver import Driver
from thinwire.errors import ThinwireError
from thinwire.script.checks.board import Noticeboard
from thinwire.script.checks.saves import LATE
from thinwire.script.join_mode.process.store import open_driver


class MachineBoard(Noticeboard):
    """The board of a machine's first rank.

    Args:
        identity: the machine's identity in the run.
        channel: the channel to the machine's launcher, which knows the incarnations of the others.
    """

    noun = "machine"
    expects_all_to_save = True

    def __init__(self, identity: MachineId, channel: Channel | None) -> None:
        self.member = identity.machine
        self.members = identity.machines
        self._incarnation = identity.incarnation
        self._channel = channel
        self._is_elastic = identity.is_elastic

    @cached_property
    def _driver(self) -> Driver:
        return open_driver(timeout=0.0)  # No check is worth waiting for an unreachable store.

    def post(self, topic: str, text: str) -> None:
        data = f"{self._incarnation} {text}".encode()
        with suppress(ThinwireError):
            self._driver.drive(replace_object(_name(topic, self.member), data))

    def read(self, topic: str) -> dict[int, str]:
        machines = sorted(self.other_members())
        peers = {} if self._channel is None else self._channel.view().peers
        texts = {}
        with suppress(ThinwireError):
            objects = self._driver.drive(_get_all([_name(topic, machine) for machine in machines]))
            for machine, data in zip(machines, objects, strict=True):
                incarnation, _, text = (data or b"").decode(errors="replace").partition(" ")
                is_current = machine not in peers or incarnation == str(peers[machine].incarnation)
                if text and is_current:
                    texts[machine] = text
        return texts

    def other_members(self) -> set[int]:
        if self._channel is None or not self._is_elastic:
            return super().other_members()
        peers = self._channel.view().peers
        return self.running() | {m for m, peer in peers.items() if peer.state == "finished"}

    def running(self) -> set[int]:
        if self._channel is None or not (view := self._channel.view()).is_connected:
            return set()
        return {machine for machine, peer in view.peers.items() if peer.state in RUNNING}

    def better_uploaders(self, active_machines: Container[int]) -> list[int]:
        """Returns the machines whose uploads take precedence over those of this late machine.

        They have finished, or train among `active_machines`; one that stands by uploads nothing.
        Of several late machines, the lowest uploads.
        """
        peers = {} if self._channel is None else self._channel.view().peers
        late = {machine for machine in self.read(LATE) if machine > self.member}
        training = {machine for machine in self.running() if machine in active_machines}
        finished = {m for m, peer in peers.items() if peer.state == "finished" and not peer.is_old}
        return [m for m in peers if m in (training | finished) - late and peers[m].first_step >= 0]

    def is_stopping(self) -> bool:
        return self._channel is not None and self._channel.was_signalled()


def _name(topic: str, machine: int) -> str:
    return f"machines/checks/{topic}/{machine}"


def _get_all(names: list[str]) -> StoreCoroutine[list[bytes | None]]:
    return list((yield Get(tuple(names))))
