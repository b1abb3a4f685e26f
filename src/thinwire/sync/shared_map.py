"""Shares out items that need no gradient, such as the batches of an evaluation.

Each member (a machine in the group) computes its `own_items`, and then calls `swap_results`. It
computes any missing results itself, so the members need not agree on anything, and any may fail.
"""

from __future__ import annotations

import io
import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from thinwire.base import tensor_file
from thinwire.base.host import Bytes
from thinwire.coordination.plans.cut import assigned_indices
from thinwire.sync.manager import Manager


class Task(NamedTuple):
    """A job that the members share, identified by its name and its number of items."""

    name: str
    items: int


class OtherTask(Exception):
    """Raised if `machine` has sent the results of a different `task` than this machine's."""

    def __init__(self, machine: int, task: Task) -> None:
        super().__init__(machine, task)
        self.machine = machine
        self.task = task


def own_items(manager: Manager, items: int, turn: int = 0) -> list[int]:
    """Returns the indices of this member's items. Leftover items rotate with `turn`."""
    member = manager.member
    present = manager.group.members if manager.group else [member.machine]
    plan = member.assignment.newest
    shares = [share if m in present else 0 for m, share in enumerate(plan.shares)]
    return assigned_indices(items, shares, member.machine, turn, least=0)


def swap_results(
    manager: Manager,
    task: Task,
    results: Mapping[int, Any],
    period: int = 0,
    timeout: float = math.inf,
) -> dict[int, Any]:
    """Sends this member's results, and returns the other members' results.

    Results are plain data, keyed by their item's index. For `period`, see `Manager.all_gather`.

    Raises:
        OtherTask: another member has made a different call.
    """
    if manager.group is None:
        return {}
    file = io.BytesIO()
    tensor_file.save([*task, dict(results)], file)
    active_machines = manager.member.assignment.newest.active_machines
    notes = manager.all_gather(file.getvalue(), active_machines, period, timeout)
    received: dict[int, Any] = {}
    for machine in notes.keys() - {manager.member.machine}:
        received |= _results_in(notes[machine], machine, task)
    return received


def _results_in(note: Bytes, machine: int, task: Task) -> dict[int, Any]:
    # A message that is no tensor file comes from a member that is in a training step.
    if bytes(note[: len(tensor_file.MAGIC)]) != tensor_file.MAGIC:
        raise OtherTask(machine, Task("a step", 0))
    name, items, results = tensor_file.load(io.BytesIO(note))
    if Task(name, items) != task:
        raise OtherTask(machine, Task(name, items))
    return dict(results)
