"""Which failure a job reports, if several machines have ended."""

from types import SimpleNamespace

import pytest

from thinwire.cli.job.launcher import _failure_of_host

REFUSAL = "this machine is refused, since it lacks out/last.pt"


@pytest.mark.parametrize("prefix", ["thinwire: ", "[rank1]: thinwire.errors.ConfigError: "])
def test_a_refusal_is_reported_although_this_machine_has_failed_first(prefix):
    remote = SimpleNamespace(name=SimpleNamespace(login="pc2"), first_error=prefix + REFUSAL)
    hosts = SimpleNamespace(remotes=[remote], wait=lambda timeout: [None])
    assert _failure_of_host(hosts, only_deaths=True) == f"pc2: {REFUSAL}"
