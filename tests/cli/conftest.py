import pytest


@pytest.fixture
def jobs():
    """Returns a function that names a job of `launcher_jobs` for worker processes."""
    return "tests.cli.launcher_jobs:{}".format
