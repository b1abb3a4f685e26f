"""`thinwire export` of a joined run whose store has no model."""

import shutil
import threading
from pathlib import Path

import pytest

from tests.helpers.waiting import until
from thinwire.cli import main
from thinwire.cli.join import registry
from thinwire.cli.join.heartbeat import Heartbeat
from thinwire.transport.listener import open_place

pytest.importorskip("safetensors")
SAMPLE = Path(__file__).parents[1] / "compatibility/released/samples/55f16b4/machines/run"


def run_without_model(folder: Path, state: str) -> Path:
    shutil.copytree(SAMPLE, folder, ignore=shutil.ignore_patterns("state"))
    writer = registry.Registry(open_place(folder), 2)
    upload = ["store", 1_000_000, 4_000_000, 30.0]
    heartbeat = Heartbeat(state, run=writer.open(0, None), upload=upload)
    writer.write(registry.HEARTBEATS, 0, (1, 1, 1), heartbeat.to_bytes())
    return folder


def exit_code(*words: object) -> object:
    with pytest.raises(SystemExit) as ended:
        main([*map(str, words)])
    return ended.value.code


def test_it_asks_a_machine_that_trains_and_waits(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(registry, "HEARTBEAT_INTERVAL", 0.05)
    run = run_without_model(tmp_path / "run", "training")

    def serve() -> None:
        until(lambda: any(run.glob("wants/2.0.*")), 30)
        shutil.copytree(SAMPLE / "state", tmp_path / "state")
        (tmp_path / "state").rename(run / "state")

    (machine := threading.Thread(target=serve)).start()
    assert not exit_code("export", run, tmp_path / "exported")
    machine.join()
    assert (tmp_path / "exported/model.safetensors").exists()
    assert not any(run.glob("wants/*"))


def test_it_names_the_ways_out_if_no_machine_trains(tmp_path, capsys) -> None:
    run = run_without_model(tmp_path / "run", "stopped")
    assert exit_code("export", run, tmp_path / "exported") == 2
    assert "Run this command on one of the machines" in " ".join(capsys.readouterr().err.split())
