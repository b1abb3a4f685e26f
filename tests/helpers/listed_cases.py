"""The markers `quick` and `in_ci`, which list the cases of a grid that run often.

A list holds ids as pytest prints them between brackets; `*` stands for any text.

    listed in quick     runs in `make test`
    listed in in_ci     runs in CI: in `make test-all` if the test has a `quick` list or is slow
    not listed          is exhaustive if the test has an `in_ci` list, and else slow
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

import pytest


def mark_unlisted(cases: Sequence[pytest.Function]) -> None:
    """Marks those cases of one test as slow or exhaustive that its lists leave out."""
    ids = [case.callspec.id if hasattr(case, "callspec") else "" for case in cases]
    quick, in_ci = (cases[0].get_closest_marker(name) for name in ("quick", "in_ci"))
    first, second = (
        listed(mark.args if mark else (), ids, cases[0].originalname) for mark in (quick, in_ci)
    )
    for case, id in zip(cases, ids, strict=True):
        if quick and id not in first:
            case.add_marker(pytest.mark.slow)
        if in_ci and id not in first and id not in second:
            case.add_marker(pytest.mark.exhaustive)


def listed(patterns: Iterable[str], ids: Sequence[str], test: str) -> set[str]:
    """Returns the ids that match a pattern, and fails on a pattern that matches none."""
    chosen: set[str] = set()
    for pattern in patterns:
        form = re.compile(".*".join(map(re.escape, pattern.split("*"))))
        found = set(filter(form.fullmatch, ids))
        if not found:
            known = "\n  ".join(ids)
            pytest.fail(f"{test} lists {pattern!r}, but its cases are:\n  {known}", pytrace=False)
        chosen |= found
    return chosen
