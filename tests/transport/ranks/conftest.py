import pytest


@pytest.fixture
def jobs():
    """Returns a function that names a job of `link_jobs` for worker processes."""
    return "tests.transport.ranks.link_jobs:{}".format
