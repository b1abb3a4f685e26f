"""Reads which kind of steps the command asks for.

A run takes *synchronous* steps unless the user asks for *local* steps, which give another model.
"""

from __future__ import annotations

from thinwire.base.command import command_options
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
