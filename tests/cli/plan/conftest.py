import pytest


@pytest.fixture
def jobs():
    """Returns a function that names a job of `plan_jobs` for worker processes."""
    return "tests.cli.plan.plan_jobs:{}".format
