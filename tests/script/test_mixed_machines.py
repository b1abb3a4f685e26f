"""Machines may differ in their software and speed, and their temporary folder may be emptied."""

import os
import shutil
import zlib

from thinwire.base.global_rngs import HOST_RNGS
from thinwire.coordination.machine.channel import ClusterView, FolderChannel, Status
from thinwire.script.join_mode.watch import lineage
from thinwire.script.join_mode.watch.generators import IsolatedRNGState


def test_the_bytes_of_a_seeded_state_are_the_same_with_any_python_and_numpy() -> None:
    with IsolatedRNGState([42] * 3).active():
        assert [zlib.crc32(rng.state_bytes()) for rng in HOST_RNGS[1:]] == [1643546523, 1525320372]


def test_each_helper_of_a_rank_has_a_name_of_its_own(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(lineage, "launcher_channel", lambda: FolderChannel(tmp_path))

    def started(pid, environment):
        with monkeypatch.context() as patched:
            patched.setattr(os, "environ", dict(environment))
            patched.setattr(os, "getpid", lambda: pid)
            return lineage.name_of_process(), os.environ

    _, of_torchrun = started(1, {})
    name, of_rank = started(2, of_torchrun | {"RANK": "0"})
    assert [name, started(3, of_rank)[0], started(4, of_rank)[0]] == ["0", "0/1", "0/2"]


def test_the_channel_outlives_its_folder(tmp_path) -> None:
    launcher, script = (FolderChannel(tmp_path / "channel") for _ in range(2))
    for step in (1, 2):
        launcher.publish(ClusterView({}))
        script.report(Status(step=step))
        assert launcher.status().step == step
        shutil.rmtree(launcher.folder)
