import os

import pytest


@pytest.fixture
def jobs(monkeypatch):
    """Lets worker processes import `link_jobs`, and names a job of it."""
    ctx = os.path.dirname(__file__)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([ctx, os.environ.get("PYTHONPATH", "")]))
    return "link_jobs:{}".format
