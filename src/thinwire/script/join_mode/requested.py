"""Reads what the command asks for, such as the kind of steps.

A run takes *synchronous* steps unless the user asks for *local* steps, which give another model.
"""

from __future__ import annotations

import os
from typing import NamedTuple

from thinwire.base.command import command_options
from thinwire.coordination.machine import trial
from thinwire.transport.listener.address import SCHEME


def asked_for() -> str:
    """Returns the value of `--sync`, or "" if the option was not given."""
    return str(command_options()["join"].get("sync") or "")


def has_listener() -> bool:
    """Returns whether the machines meet at a listener's port, and not in a bucket or a folder."""
    return str(command_options()["join"]["where"]).startswith(SCHEME)


def why_command_is_local() -> str:
    """Returns the option by which the command names local steps; "" if it has none."""
    options = command_options()
    if asked_for() == "updates":
        return "the command has --sync updates"
    if options.get("preset") or options.get("arguments"):
        return "the command sets a preset or its arguments"
    return ""


def asks_for_local_steps() -> bool:
    """Returns whether the command names local steps, or has an option that needs them."""
    keeps_batches = command_options()["join"].get("batch") != "split"
    return bool(why_command_is_local()) or keeps_batches or not has_listener()


class JoinRequest(NamedTuple):
    """The options of `thinwire run` that decide how the data is divided.

    Args:
        machine: this machine's number.
        machines: the number of machines in the run.
        is_elastic: whether machines come and go, so that `machines` is only their limit.
        shards_data: if False, each machine reads all its data, in an order of its own.
        wants_split: whether the machines should compute parts of the same steps.
        accepts_parts: whether the user has passed `--batch split` explicitly.
        has_listener, asks_for_local_steps: see the functions of these names.
        is_trial: whether `thinwire plan` only times the script.
    """

    machine: int
    machines: int
    is_elastic: bool
    shards_data: bool
    wants_split: bool
    accepts_parts: bool
    has_listener: bool
    asks_for_local_steps: bool
    is_trial: bool

    @staticmethod
    def of_command() -> JoinRequest:
        """Reads the options of this process."""
        options = command_options()["join"]
        shards_data = not options["own_data"] and options["machines"] > 1
        return JoinRequest(
            machine=options["machine"],
            machines=options["machines"],
            is_elastic=options.get("elastic", False),
            shards_data=shards_data,
            wants_split=shards_data and options.get("batch") == "split",
            accepts_parts=options.get("accepts_parts", False),
            has_listener=has_listener(),
            asks_for_local_steps=asks_for_local_steps(),
            is_trial=trial.VARIABLE in os.environ,
        )
