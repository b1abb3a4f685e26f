"""What `doctor` says of the mesh of a job, and what it cannot make one of."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from datetime import timedelta

import pytest
from torch.distributed import HashStore

from tests.cli.forked_commands import thinwire
from tests.helpers import forked
from thinwire.cli import mesh
from thinwire.cli.mesh import Mesh, launched, mesh_of
from thinwire.errors import ConfigError


@pytest.mark.parametrize(
    ("places", "found"),
    [
        ("aabb", Mesh((2, 2), 2, 2, "cpu")),
        ("aaaabbbbcccc", Mesh((4, 4, 4), 3, 4, "cpu")),
        ("abc", Mesh((1, 1, 1), 3, 1, "cpu")),
        ("aaaa", Mesh((4,), 2, 2, "cpu")),
        ("aaa", Mesh((3,), 3, 1, "cpu")),
        ("aa", Mesh((2,), 2, 1, "cpu")),
    ],
)
def test_a_machine_is_a_site_and_one_alone_is_made_two(places: str, found: Mesh) -> None:
    assert mesh_of([(name, 0) for name in places]) == found
    assert len(found.code()) == (1 if found.gpus == 1 else 3)
    assert ("group=" in found.code()[-1]) == (found.gpus > 1)


def test_a_mesh_is_of_devices_where_each_rank_has_one() -> None:
    assert [mesh_of([("a", n)] * 2 + [("b", 2)] * 2).device for n in (2, 1)] == ["cuda", "cpu"]


@pytest.mark.parametrize("places", ["aab", "abb", "abab", "aabbb"])
def test_ranks_that_make_no_mesh_are_counted(places: str) -> None:
    with pytest.raises(ConfigError, match="needs as many on each"):
        mesh_of([(name, 0) for name in places])


@pytest.mark.slow
def test_who_is_not_reached_is_named(monkeypatch) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo" if sys.platform == "linux" else "lo0")
    monkeypatch.setattr(mesh, "PATIENCE", timedelta(seconds=1))
    assert mesh._reach(HashStore(), "site 3", 0, 2)["problem"].startswith("site 3, rank 0: ")
    assert mesh._reach(HashStore(), "site 3", 0, 1)["milliseconds"] > 0


def test_a_rank_without_a_launcher_is_alone(monkeypatch) -> None:
    for name in ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"):
        monkeypatch.delenv(name, raising=False)
    assert not launched()
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "2")
    assert not launched()


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.slow
def test_under_torchrun_one_rank_shows_the_mesh_of_all(tmp_path) -> None:
    command = [*forked.torchrun(4), "--no-python", *thinwire("doctor", "--json", "d.json")]
    loopback = {"GLOO_SOCKET_IFNAME": "lo" if sys.platform == "linux" else "lo0"}
    done = subprocess.run(
        command, cwd=tmp_path, env={**os.environ, "OMP_NUM_THREADS": "1", **loopback},
        capture_output=True, text=True, timeout=240, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr[-3000:]
    assert done.stdout.count("between sites  ok") == done.stdout.count("self-test") == 1
    (findings,) = json.loads((tmp_path / "d.json").read_text())["results"]
    found = findings["mesh"]
    assert (found["ranks"], found["sites"], found["shards"]) == (4, 2, 2)
    assert found["code"][0] in done.stdout
