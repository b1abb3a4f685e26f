"""No two running machines of an elastic run have the same number."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from thinwire.cli.join import claims
from thinwire.cli.join.claims import read_claims, write_claim
from thinwire.cli.join.host import Claim
from thinwire.cli.join.numbering import take_number
from thinwire.cli.join.registry import Registry
from thinwire.errors import ConfigError
from thinwire.transport.listener import open_place


@pytest.fixture
def take(tmp_path):
    def take(*remembered: Claim) -> Claim:
        registry = Registry(open_place(str(tmp_path / "run")), 4, numbering="elastic")
        registry.open(0, None)
        registry.poll()
        return take_number(registry, remembered, 0)

    return take


def test_machines_that_start_at_once_differ_and_one_too_many_is_refused(take) -> None:
    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(lambda _: take().machine, range(4))) == [0, 1, 2, 3]
    with pytest.raises(ConfigError, match="is full: it has 4 machines"):
        take()


def test_a_restart_keeps_its_number_and_a_clone_of_its_disk_gets_another(take) -> None:
    take()
    claim = take()
    assert take(claim._replace(is_of_host=False)).machine == 2
    assert take(claim) == Claim(1, 2)
    assert take(claim).machine == 3


def test_a_disk_remembers_a_number_for_one_run_and_one_directory(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    write_claim(7, Claim(3, 2))
    assert (read_claims(7), read_claims(8)) == ([Claim(3, 2)], [])
    monkeypatch.chdir(tmp_path)
    assert read_claims(7) == []


@pytest.mark.parametrize(("now", "is_own"), [({"b", "c"}, True), ({"c"}, False)])
def test_a_clone_with_the_same_name_is_another_host(tmp_path, monkeypatch, now, is_own) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(claims, "hardware_addresses", lambda: {"a", "b"})
    write_claim(7, Claim(3, 2))
    monkeypatch.setattr(claims, "hardware_addresses", lambda: now)
    assert read_claims(7) == [Claim(3, 2, is_own)]
