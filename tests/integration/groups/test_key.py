"""`thinwire run --key` encrypts every round of the command, or the run is refused."""

from __future__ import annotations

import json
import shutil

import pytest

import thinwire as tw
from tests.integration.groups import loop_jobs as jobs
from tests.integration.groups.contract import variant
from tests.integration.groups.key_jobs import with_key
from tests.integration.groups.ways import run_of
from thinwire.base.command import VARIABLE
from thinwire.base.encryption import make_key_file


@pytest.fixture
def keys(tmp_path) -> list[str]:
    files = [tmp_path / "one.key", tmp_path / "other.key"]
    for file in files:
        make_key_file(file)
    return list(map(str, files))


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.parametrize("way", ["process group", variant(2), "elastic", "bucket"])
def test_a_script_with_a_group_of_its_own_encrypts_every_round(way, keys, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        encrypted = run.values(with_key, script=jobs.trains, keys=keys[:1] * 2, rounds=20)
    assert min(encrypted) >= 20


@pytest.mark.network
def test_ranks_with_different_keys_or_an_exchange_in_the_clear_do_not_train(keys, tmp_path) -> None:
    clear = {"exchange": tw.AllReduce(), "compressor": None}
    with run_of("process group", tmp_path) as run:
        different = run.start(with_key, script=jobs.trains, keys=keys)
        summed = run.start(with_key, script=jobs.trains, keys=keys[:1] * 2, **clear)
    assert all("fingerprint" in each.error for each in different)
    assert all("sends the vectors unencrypted" in each.error for each in summed)


def test_a_hub_and_another_key_in_the_script_are_refused(keys, tmp_path, monkeypatch) -> None:
    monkeypatch.setenv(VARIABLE, json.dumps({"key": keys[0]}))
    with pytest.raises(tw.ConfigError, match="--key` cannot encrypt the rounds of a hub"):
        tw.HubGroup("127.0.0.1:1")
    with pytest.raises(tw.ConfigError, match=r"--key.*one\.key.*the script gives.*other\.key"):
        tw.Bucket(tmp_path / "run", 0, 2, key=keys[1])
    tw.Bucket(tmp_path / "run", 0, 2, key=shutil.copy(keys[0], tmp_path / "copy.key"))
