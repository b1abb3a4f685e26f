"""The one switch that may rewrite golden files: `--rewrite-golden`."""

from __future__ import annotations

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite-golden",
        action="store_true",
        default=False,
        help="write the golden *.bin files anew; only with a new version of the wire format",
    )


@pytest.fixture
def rewrite(request: pytest.FixtureRequest) -> bool:
    # Where this folder is not named on the command line the option is not known yet: then no.
    return bool(request.config.getoption("--rewrite-golden", default=False))
