"""What the tests of chaos share: the player of scenarios, and what must be true of a result."""

from __future__ import annotations

import itertools
import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from bench.commands.chaos import CONSERVED, problem
from bench.commands.chaos.scenario import Event, Scenario
from tests.helpers import forked
from thinwire.cli.launcher import environment

_NUMBERS = itertools.count()
"""A scenario that does not end well leaves its folder, which is called after its number."""


@contextmanager
def player() -> Iterator[Any]:
    """Yields a function that plays a scenario and returns its result."""
    process = subprocess.Popen(
        [forked.python(), "-m", "bench.commands.chaos.play"],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        env={**environment(), "RUST_LOG": "off"},
    )  # fmt: skip
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        assert json.loads(process.stdout.readline()) == {"ready": True}

        def play(scenario: Scenario) -> dict[str, Any]:
            assert process.stdin is not None
            assert process.stdout is not None
            process.stdin.write(json.dumps(scenario.as_dict()) + "\n")
            process.stdin.flush()
            result: dict[str, Any] = json.loads(process.stdout.readline())
            return result

        yield play
        process.stdin.close()
        assert process.wait(30) == 0
    finally:
        if process.poll() is None:
            process.kill()
        process.wait()
        process.stdin.close()
        process.stdout.close()


def scenario(kind: str, form: str, *events: Event, seed: int = 1) -> Scenario:
    return Scenario(next(_NUMBERS), seed, kind, form, events)


def check(result: dict[str, Any], spread: float) -> None:
    """Asserts that a scenario lost nothing, and ended at most so far from its baseline."""
    apart = abs(result["accuracy"] - result["calm_accuracy"])
    assert problem({**result, "within_spread": True}) is None, result
    assert result["conservation_error"] <= CONSERVED
    assert apart <= spread, result
    assert result["left_over"] == 0


def family(mark: str) -> set[int]:
    """Returns the processes with that word in the environment that they were started with.

    Whoever a process starts or forks inherits it; the scenarios that other tests play beside this
    one do not have it.
    """
    found = set()
    for name in filter(str.isdigit, os.listdir("/proc")):
        try:
            with open(f"/proc/{name}/environ", "rb") as file:
                if mark.encode() in file.read():
                    found.add(int(name))
        except OSError:
            continue
    return found
