"""The ranks of one site must be able to train together, as workers must."""

from __future__ import annotations

from thinwire.local_steps.worker.site import difference_in_site

HELLO = {"thinwire": "0.1.0 (frames 4)", "settings": {}, "tensors": [], "shares": []}


def test_a_site_names_both_releases_if_they_differ() -> None:
    found = difference_in_site([HELLO, {**HELLO, "release": "0.3"}])
    assert "rank 1 differs from rank 0 in the version of thinwire: 0.3 against 0.1.0" in found
