"""Carries the notes of a step among the machines of its group; see split/other_parts.py."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from thinwire.base.host import Bytes
from thinwire.base.system import REAL
from thinwire.script.join_mode.split.other_parts import Collect, OtherParts
from thinwire.script.join_mode.synchronous.drops import BatchDrops
from thinwire.sync.group.notes import Notes
from thinwire.sync.stepper.stepper import Stepper


class GroupNotes:
    """Connects `OtherParts` to the stepper of a machine with a single rank."""

    def __init__(self, stepper: Stepper, drops: BatchDrops, other_parts: OtherParts) -> None:
        self._stepper = stepper
        self._drops = drops
        self._other_parts = other_parts
        self._notes = Notes(stepper.manager.member.machine)

    def follow_group(self) -> None:
        """Tells `OtherParts` which machines take part in the next step."""
        group = self._stepper.manager.member.group
        members = (group.view.group, group.view.token, *group.members) if group else ()
        post_bytes = self._post_bytes if group else None
        self._other_parts.follow(
            members, self._swap_numbers, post_bytes=post_bytes, call_roll=self._call_roll
        )

    def _call_roll(self) -> bool:
        """Returns whether all members are still in the group, once each has answered or left."""
        member = self._stepper.manager.member
        before = {*member.group.members} if member.group else set()
        self._swap_bytes(bytes(4))
        group = member.group
        return group is not None and before <= {*group.members} - group.mailbox.leaving.keys()

    def _swap_numbers(self, topic: str, numbers: Sequence[float]) -> list[list[float]]:
        if (group := self._stepper.manager.group) is None:
            return []
        # The group's id and its count of exchanges name this step on all machines.
        return self._notes.swap((group.view.group, group.index), topic, numbers, self._swap_bytes)

    def _swap_bytes(self, note: bytes) -> Mapping[int, Bytes]:
        return self._post_bytes(note)()

    def _post_bytes(self, note: bytes) -> Collect:
        manager = self._stepper.manager
        if manager.is_newcomer or self._drops.is_dropping:
            return dict
        return partial(self._wait_for, manager.begin_all_gather(note))

    def _wait_for(self, collect: Collect) -> Mapping[int, Bytes]:
        stepper = self._stepper
        start_time = REAL.monotonic()
        with stepper.waiting():
            notes = collect()
        stepper.timer.leave_out(REAL.monotonic() - start_time)
        return notes
