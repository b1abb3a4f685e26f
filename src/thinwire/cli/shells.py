"""Writes commands in the syntax of the shell that will get them."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence

from thinwire.base.platforms import native

SHELLS = ("sh", "PowerShell", "cmd")
_PLAIN = re.compile(r"[\w./\\:=+-]+", re.ASCII)
"""A word that both shells of Windows take as it is."""


def quoted(word: str, shell: str | None = None) -> str:
    r"""Returns an argument as a shell needs it; by default this machine's.

    Example:
        >>> print(*(quoted(r"D:\Bo's runs", shell) for shell in SHELLS))
        'D:\Bo'"'"'s runs' 'D:\Bo''s runs' "D:\Bo's runs"
    """
    shell = shell or native.own_shell()
    if shell == "sh":
        return shlex.quote(word)
    if _PLAIN.fullmatch(word):
        return word
    if shell == "PowerShell":
        return "'" + word.replace("'", "''") + "'"
    # A program takes backslashes before a quotation mark as escapes.
    return '"' + re.sub(r'(\\*)("|\Z)', r"\1\1\2\2", word) + '"'


def command_line(
    words: Sequence[str], shell: str | None = None, variables: Mapping[str, str] | None = None
) -> str:
    """Returns a command for a shell, after setting variables whose values need no quotes.

    Example:
        >>> for shell in SHELLS:
        ...     print(command_line(["run", "a b"], shell, {"X": "1"}))
        X=1 run 'a b'
        $env:X='1'; run 'a b'
        set "X=1" && run "a b"
    """
    shell = shell or native.own_shell()
    form = {"sh": "{}={}", "PowerShell": "$env:{}='{}';", "cmd": 'set "{}={}" &&'}[shell]
    settings = [form.format(name, value) for name, value in (variables or {}).items()]
    return " ".join([*settings, *(quoted(word, shell) for word in words)])


def for_any_machine(words: Sequence[str], variables: Mapping[str, str] | None = None) -> str:
    """Returns indented lines with a command for Linux and macOS, and for Windows if that differs.

    Example:
        >>> print(for_any_machine(["run", "--H", "8"]))
          run --H 8
    """
    first, *others = (command_line(words, shell, variables) for shell in SHELLS)
    lines = [f"  {first}"]
    for shell, line in zip(SHELLS[1:], others, strict=True):
        if line != first:
            lines += [f"on Windows, in {shell}:", f"  {line}"]
    return "\n".join(lines)
