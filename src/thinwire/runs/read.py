"""Reads logs back: every run that can be read, and a sentence about whatever cannot.

A log may have gone through an editor, a spreadsheet or a script, or hold several logs one after
another. Each line is read if its meaning is clear; the rest is left out, and a note names it.
"""

from __future__ import annotations

import os
import re
from calendar import timegm
from collections.abc import Iterator, Sequence
from math import inf
from pathlib import Path

from thinwire.base.files import parse_json, read_at_most, to_text
from thinwire.base.text import brief, one_line
from thinwire.errors import ConfigError
from thinwire.runs.merge import Piece, join
from thinwire.runs.run import Line, Run, finite

LARGEST = 1 << 30
"""Bytes that a log may have; one of a million rounds has about a third of it."""
NAMED = 3
"""The most places that a note names; it counts the others."""
_START = '{"event": "start"'
_NUMBER = re.compile(r"[-+]?([0-9]+\.?[0-9]*|\.[0-9]+)(e[-+]?[0-9]+)?|[-+]?inf(inity)?|nan", re.I)
_LIKE_A_NUMBER = re.compile(r"[-+]?[0-9][0-9., '\u00a0\u202f]*%?")
_TEXTS = frozenset(("event", "method", "task", "status", "error", "time"))
_TIME = re.compile(
    r"([0-9]{4})-([0-9]{2})-([0-9]{2})T([0-9]{2}):([0-9]{2}):([0-9]{2})([+-][0-9]{2}):?([0-9]{2})"
)


def read_runs(paths: Sequence[Path]) -> tuple[list[Run], list[str]]:
    """Returns the runs of these logs, and sentences about what was changed, joined or left out.

    A run and its resumptions are one run, in one file or in several. So are the logs of its ranks,
    of which the first rank's is taken, and copies of a log.

    Args:
        paths: logs, or folders whose `*.jsonl` are logs; a log that is named twice is read once.
    """
    pieces, notes, seen = list[Piece](), [], set[str]()
    for path in paths:
        files = [path]
        if os.path.isdir(path):
            files = sorted(path.glob("**/*.[jJ][sS][oO][nN][lL]"))
        if not files:
            notes.append(f"{path}: there is no .jsonl log in this folder.")
        for file in files:
            place = os.path.realpath(file)
            if place not in seen:
                seen.add(place)
                found, info = _read(file)
                pieces += found
                notes += [f"{file.name}: {note}" for note in info]
    runs, more = join(pieces)
    return runs, [*notes, *more]


def entries_of(text: str) -> Iterator[tuple[int, str, Line | None]]:
    """Yields each line of a log: its number, its text, and its content, or None if that is broken.

    It leaves out what an editor or another system adds: empty lines, and marks and spaces around
    others. Only a newline ends a line, since JSON allows U+2028 within a string.
    """
    rows = text.replace("\r\n", "\n").replace("\r", "\n").split("\n")
    for number, whole in enumerate(rows, 1):
        row = whole.strip("\ufeff \t\0")
        if not row:
            continue
        line = _line(row)
        # If a log was cut short and another one appended, that one begins within the same line.
        begins = row.rfind(_START) if line is None else 0
        if begins > 0:
            yield number, row[:begins], None
            yield number, row[begins:], _line(row[begins:])
        else:
            yield number, row, line


def _line(row: str) -> Line | None:
    try:
        line = parse_json(row)
    except ValueError:
        return None
    if not (isinstance(line, dict) and isinstance(line.get("event"), str)):
        return None
    line["event"] = line["event"].strip().lower()
    return line


def _read(file: Path) -> tuple[list[Piece], list[str]]:
    try:
        data = read_at_most(file, LARGEST)
    except ConfigError as error:
        why = str(error).removeprefix(f"{file} ")
        return [], [f"it {why.replace('cannot', 'could not', 1)}."]
    notes = []
    text = to_text(data.lstrip(b"\0"), "replace")  # A power cut may leave zeros.
    if (first_lost := text.find("\N{REPLACEMENT CHARACTER}")) >= 0:
        line_number = text.count("\n", 0, first_lost) + 1
        notes.append(
            f"line {line_number} is not in UTF-8, so some characters are lost; save it with the "
            "encoding UTF-8."
        )
    entries = list(entries_of(text))
    if not entries:
        return [], ["the log is empty."]
    lines = [line for _, _, line in entries if line is not None]
    starts = [place for place, line in enumerate(lines) if line["event"] == "start"]
    if not starts:
        listed = " It is one JSON list: write each object on a line." if text[:1] == "[" else ""
        return [], [*notes, f"it does not begin with the start line of a run log.{listed}"]
    if len(lines) < len(entries):
        notes.append(_about_broken([n for n, _, line in entries if line is None], entries[-1][0]))
    if starts[0] > 0:
        notes.append(f"{starts[0]} lines before its first start line are left out.")
    fields: dict[str, str] = {}
    texts: dict[str, None] = {}
    pieces: list[Piece] = []
    for begin, end in zip(starts, [*starts[1:], len(lines)], strict=True):
        pieces += _pieces(file, lines[begin:end], fields, texts)
    if not any(piece.run.drawable for piece in pieces) and not notes:
        notes.append("it holds no round and no evaluation yet.")
    if texts:
        names = [one_line(name, 60) for name in texts if name != "t"][:NAMED]
        more = f" and {len(texts) - len(names)} more" if len(texts) > len(names) else ""
        notes.append(f"numbers are written as text ({', '.join(names)}{more}); they are read.")
    return pieces, [*notes, *fields.values()]


def _about_broken(broken: Sequence[int], last: int) -> str:
    if broken == [last]:
        return f"line {last} is cut short or not JSON; the {last - 1} before it are read."
    more = f" and {len(broken) - NAMED:,} more" if len(broken) > NAMED else ""
    which = ", ".join(map(str, broken[:NAMED])) + more
    verb = "s {} are" if len(broken) > 1 else " {} is"
    return f"line{verb.format(which)} cut short or not JSON and left out; the others are read."


def _pieces(
    file: Path, lines: list[Line], fields: dict[str, str], texts: dict[str, None]
) -> list[Piece]:
    """Returns the pieces between two start lines: one for each method and each resumption.

    Args:
        file: the log.
        lines: its lines, a start line first.
        fields: receives a sentence for each field that had to be left out.
        texts: receives the keys whose numbers are text.
    """
    head = _head(lines[0], fields)
    task = str(head.get("task") or head.get("command") or "unnamed")
    own = str(head.get("method") or task)
    resumed = [n for n, line in enumerate(lines) if line["event"] == "resumed"]
    pieces: list[Piece] = []
    last: dict[str, Piece] = {}
    for begin, end in zip([0, *resumed], [*resumed, len(lines)], strict=True):
        first, part = lines[begin], lines[begin + 1 : end]
        ended = next((line for line in reversed(part) if line["event"] == "end"), {})
        status, error = str(ended.get("status") or "unfinished"), str(ended.get("error") or "")
        runs: dict[str, Run] = {}
        if begin and len(last) < 2:
            # A resumption may have ended before its first round: then the run has its status.
            runs[next(iter(last), own)] = Run(file, task, next(iter(last), own), head)
        for line in part:
            method = str(line.get("method") or own)
            run = runs.setdefault(method, Run(file, task, method, head))
            if line["event"] == "round":
                run.rounds.append(_with_numbers(line, fields, texts))
            elif line["event"] == "evaluation":
                run.evaluations.append(_with_numbers(line, fields, texts))
            elif line["event"] == "result":
                run.result = line
            elif line["event"] == "note":
                run.notes.append(str(line.get("text")))
        for method, run in runs.items():
            run.status, run.error = status, error
            at = _with_numbers(first, fields, texts).get("step") if begin else None
            began = _seconds(first.get("time") or (None if last else head.get("time")))
            last[method] = Piece(run, began, at if finite(at) else None, last.get(method))
            pieces.append(last[method])
    return pieces


def _seconds(time: object) -> float | None:
    """Returns a date and time as seconds since 1970, or None if it is not written as in a log."""
    found = _TIME.fullmatch(str(time))
    if found is None:
        return None
    *whole, hours, minutes = map(int, found.groups())
    east = 60 * hours + (minutes if hours >= 0 else -minutes)
    try:
        return float(timegm((*whole, 0, 0, 0)) - 60 * east)
    except ValueError:
        return None


def _head(line: Line, fields: dict[str, str]) -> Line:
    """Returns a start line whose fields have the right types.

    Args:
        line: as it was read.
        fields: receives a sentence for each field that had to be left out.
    """
    head = dict(line)
    for key in ("settings", "machine"):
        if not isinstance(head.get(key) or {}, dict):
            fields[key] = f"{key} is {brief(head[key])}, which is not an object: it is left out."
            head[key] = {}
    for key in ("parameters", "seed"):
        value = head.get(key)
        if isinstance(value, str) and value.strip().isdecimal():
            value = head[key] = int(value)
        if value is not None and not (finite(value) and value == int(value)):
            fields[key] = f"{key} is {brief(value)}, which is not a whole number: it is left out."
            head[key] = None
    return head


def _with_numbers(line: Line, fields: dict[str, str], texts: dict[str, None]) -> Line:
    """Returns a line whose numbers are numbers again, if a spreadsheet or a script made them text.

    Args:
        line: as it was read.
        fields: receives a sentence for each key whose text may or may not be a number.
        texts: receives the keys whose numbers are text.
    """
    for key, value in line.items():
        if type(value) is int and not finite(value):
            # No float holds an integer of hundreds of digits.
            line[key] = inf if value > 0 else -inf
        if type(value) is not str or key in _TEXTS:
            continue
        text = value.strip()
        if len(text) < 400 and _NUMBER.fullmatch(text):
            line[key] = float(text)
            texts[key] = None
        elif len(text) < 40 and _LIKE_A_NUMBER.fullmatch(text):
            # In "1,234" the comma may separate thousands or decimals.
            line[key] = None
            fields[key] = (
                f"{one_line(key, 60)} is text such as {text!r}, not a number: it is left out; "
                "write it as 0.5."
            )
    return line
