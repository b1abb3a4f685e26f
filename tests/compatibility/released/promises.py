"""Describes today's public interface in the lines of `promises.txt`, which lists the released one.

python -m tests.compatibility.released.promises    # prints the lines that the file lacks

At a release, add those lines that the manual documents. Remove or change a line only together with
an upgrade step in the changelog.
"""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
import io
import json
import re
import tempfile
from collections.abc import Iterable, Iterator
from importlib import import_module
from pathlib import Path
from types import GenericAlias
from typing import Any

import torch
import typer

import thinwire as tw

RELEASED = set(Path(__file__).with_suffix(".txt").read_text(encoding="utf-8").splitlines())

MODULES = {
    "thinwire": (),
    "thinwire.algorithm.topology": (),
    "thinwire.hub.settings": ("HubSettings",),
    "thinwire.kernels": ("use",),
    "thinwire.ledger": ("Ledger", "conservation_error"),
    "thinwire.runs": (),
    "thinwire.value": ("Value",),
}
"""The public modules with their public names; no name stands for all of `__all__`."""
EXTRAS = {
    "thinwire.accelerate": "accelerate",
    "thinwire.elastic": "torchft",
    "thinwire.huggingface": "transformers",
}
"""The public modules that need another package, with its name."""


def core() -> set[str]:
    """Returns the lines of everything that needs no extra."""
    lines = {line for path, names in MODULES.items() for line in module_lines(path, names)}
    return {*lines, *_example_lines(), *_run_lines(), *_command_line_lines()}


def module_lines(path: str, names: Iterable[str] = ()) -> Iterator[str]:
    """Yields the lines of a module's names, with their arguments and members."""
    module = import_module(path)
    for name in names or module.__all__:
        value, place = getattr(module, name), f"{path}.{name}"
        if inspect.isclass(value):
            yield f"class {place}"
            yield from (f"class {place} is a {base.__name__}" for base in _promised_bases(value))
            yield from _member_lines(place, value)
        else:
            yield f"{'function' if callable(value) else 'value'} {place}"
        if callable(value):
            yield from _argument_lines(place, value)


def breaks(released: set[str], today: set[str]) -> list[str]:
    """Returns what would stop a program that was written for the released lines."""
    # A program that passes an option still works if that option is no longer required.
    now_optional = {line.rpartition(", default")[0] + ", required" for line in today}
    found = [f"gone or changed: {line}" for line in sorted(released - today - now_optional)]
    for line in sorted(today - released):
        kind, _, rest = line.partition(" ")
        owner = re.split(r"\(| -", rest)[0]
        owners = ("class", "function", "method") if kind == "argument" else ("command",)
        if line.endswith(" required") and any(f"{o} {owner}" in released for o in owners):
            found.append(f"new and required: {line}")
    return found


def _is_exported(kind: type) -> bool:
    return kind.__name__ in tw.__all__ and getattr(tw, kind.__name__) is kind


def _promised_bases(kind: type) -> list[type]:
    foreign = ("builtins", "torch.optim.optimizer")
    return [base for base in kind.__mro__[1:-1] if _is_exported(base) or base.__module__ in foreign]


def _argument_lines(place: str, function: Any) -> Iterator[str]:
    if isinstance(function, GenericAlias):  # Only newer Pythons give it a signature.
        return
    try:
        parameters = inspect.signature(function).parameters.values()
    except ValueError:  # A class with a built-in constructor has no signature.
        return
    named = [p for p in parameters if p.name != "self" and p.kind is not p.VAR_KEYWORD]
    for number, p in enumerate(named):
        where = "by name" if p.kind is p.KEYWORD_ONLY else f"place {number}"
        start = f"argument {place}({p.name}) {where},"
        default = "required" if p.default is p.empty else repr(p.default)
        default = re.sub(r" at 0x[0-9a-f]+|<factory>", "", default) or "made"
        free = f"{start} may improve"
        yield free if free in RELEASED and default != "required" else f"{start} {default}"


def _member_lines(place: str, kind: type) -> Iterator[str]:
    for base in kind.__mro__:
        if not base.__module__.startswith("thinwire"):
            continue
        if base is not kind and _is_exported(base):
            break  # Its members have lines of their own.
        for name, member in vars(base).items():
            if name.startswith("_"):
                continue
            function = inspect.unwrap(getattr(member, "__func__", member))
            if inspect.isfunction(function):
                yield f"method {place}.{name}"
                yield from _argument_lines(f"{place}.{name}", function)
            else:
                yield f"attribute {place}.{name}"
    if dataclasses.is_dataclass(kind):
        yield from _attribute_lines(place, (field.name for field in dataclasses.fields(kind)))


def _attribute_lines(place: str, names: Iterable[str]) -> Iterator[str]:
    return (f"attribute {place}.{name}" for name in names if not name.startswith("_"))


def _example_lines() -> Iterator[str]:
    """Yields the presets, and the inner names and variables on which released examples rely."""
    yield from (f"preset {name}" for name in tw.PRESETS)
    source = "".join(file.read_text("utf-8") for file in Path(tw.__path__[0]).rglob("*.py"))
    for line in RELEASED:
        kind, _, name = line.partition(" ")
        module, _, attribute = name.rpartition(".")
        if kind == "example" and hasattr(import_module(module), attribute):
            yield line
        if kind == "environment" and f'"{name}"' in source:
            yield line


def _run_lines() -> Iterator[str]:
    """Yields the attributes that only instances have, and the keys of what a run writes."""
    model = torch.nn.Linear(8, 2)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = tw.LocalSGD(model, inner, ledger=tw.Ledger(), **tw.qsparse_local_sgd(H=1))
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "run.jsonl"
        with tw.Snapshots(folder) as snapshots, tw.RunLog("mine", 0, {"H": 1}, file) as log:
            snapshots.resume(model, optimizer)
            tw.Measured(optimizer, log, norms=True)
            model(torch.ones(1, 8)).sum().backward()
            optimizer.step()
            snapshots.after_step()
            log.write("evaluation", step=1, loss=0.5)
        for event in map(json.loads, file.read_text("utf-8").splitlines()):
            yield from (f"log {event['event']} {key}" for key in event)
            yield from (f"log {event['event']} machine {key}" for key in event.get("machine", ()))
    stats = optimizer.stats
    held = {"LocalSGD": optimizer, "LocalSGD.stats": stats, "Snapshots": snapshots, "RunLog": log}
    for name, value in held.items():
        yield from _attribute_lines(f"thinwire.{name}", vars(value))
    yield from _member_lines("thinwire.LocalSGD.stats", type(stats))
    yield from (f"stats {key}" for key in stats.as_dict())
    yield from (f"state_dict {key}" for key in optimizer.state_dict())
    yield from (f"books {key}" for key in optimizer.books())


def _command_line_lines() -> Iterator[str]:
    """Yields the commands with their options, and the exit codes of a few calls."""
    cli = import_module("thinwire.cli")
    yield from _command_lines("thinwire", typer.main.get_command(cli.app))
    for words in (["--version"], [], ["nothing"], ["report", "/nowhere.jsonl"], ["plan"]):
        try:
            with (
                contextlib.redirect_stdout(io.StringIO()),
                contextlib.redirect_stderr(io.StringIO()),
            ):
                cli.main(words)
        except SystemExit as stop:
            yield f"exit {' '.join(words) or '(no argument)'} -> {stop.code or 0}"


def _command_lines(path: str, command: Any) -> Iterator[str]:
    yield f"command {path}"
    for p in command.params:
        many = ", many" if p.multiple or p.nargs != 1 else ""
        unset = p.default is None or "UNSET" in repr(p.default)
        need = "required" if p.required else "default none" if unset else f"default {p.default!r}"
        for option in [*p.opts, *p.secondary_opts] or [p.name]:
            yield f"option {path} {option}{many}, {need}"
    for name, inner in getattr(command, "commands", {}).items():
        yield from _command_lines(f"{path} {name}", inner)


if __name__ == "__main__":
    today = core().union(*map(module_lines, EXTRAS))
    print(*sorted(today - RELEASED), sep="\n")
