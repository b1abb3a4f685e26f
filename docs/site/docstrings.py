"""Adapts thinwire's docstrings and lazy names for Griffe, which reads the source statically."""

from __future__ import annotations

import re
from typing import Any

import griffe

LABEL = re.compile(r"^(Source|Differs|Price|Cost|Memory|Limits?): (.*(?:\n {4}.*)*)", re.MULTILINE)
"""A labelled paragraph. Griffe would take one of several lines for a box with a long title."""
PATTERN = re.compile(r"""`[^`]*`|^ *(?:>>>|\.\.\.) .*|(?P<quoted>"[^"\s]*\*[^"\s]*")""", re.M)
"""A quoted pattern such as "*embed*" outside code, whose stars Markdown would take for emphasis."""
NUMBER = re.compile(r"(?:_?Default\()?([-+\d.e_]+)\)?")
"""A number, perhaps in a class that tells a default from the same number given by the caller."""


class Docstrings(griffe.Extension):
    """Makes docstrings valid Markdown, and adds the names that exist only at run time."""

    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        if obj.docstring is not None:
            text = obj.docstring.value.replace("\nExample:\n", "\nExamples:\n")
            text = PATTERN.sub(lambda found: f"`{found[0]}`" if found["quoted"] else found[0], text)
            obj.docstring.value = LABEL.sub(
                lambda found: f"\n**{found[1]}:** {' '.join(found[2].split())}", text
            )

    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        _show_values(pkg)
        for name in pkg["_api"].exports:
            pkg.set_member(name, griffe.Alias(name, f"thinwire._api.{name}"))
        strategy = "thinwire.trainers.lightning.strategy.Strategy"
        pkg["lightning"].set_member("ThinwireStrategy", griffe.Alias("ThinwireStrategy", strategy))


def _show_values(holder: griffe.Object) -> None:
    """Replaces each default that names a constant, such as `USUAL_WAIT`, by its number."""
    for member in holder.members.values():
        if member.is_alias:
            continue
        _show_values(member)
        for parameter in member.parameters if member.is_function else ():
            if isinstance(parameter.default, griffe.ExprName) and parameter.default.name.isupper():
                try:
                    constant = holder.modules_collection[parameter.default.canonical_path]
                except KeyError:  # Griffe does not see the names of `A, B = 1, 2`.
                    continue
                if number := NUMBER.fullmatch(str(constant.value)):
                    parameter.default = number[1]
