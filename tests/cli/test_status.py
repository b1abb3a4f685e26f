"""`thinwire status` and `thinwire report` of a place, from records that a test writes."""

import json
import threading
import time
from dataclasses import replace

import pytest

from thinwire.cli import main
from thinwire.cli.join import registry
from thinwire.cli.join.heartbeat import Heartbeat
from thinwire.cli.status import UNHEALTHY
from thinwire.transport.listener import open_place

HOSTILE = "\x1b[2J<script>alert(1)</script>\n$x^$"


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Machines 0 and 1 train, with a clock that is a day late. 2 has failed, and 3 is dead."""
    monkeypatch.setattr(registry, "HEARTBEAT_INTERVAL", 0.05)
    monkeypatch.setattr(registry, "TAKEOVER_TIMEOUT", 1.0)
    writer = registry.Registry(open_place(tmp_path / "run"), 5)
    usual = Heartbeat("training", run=writer.open(0, None), start=1, time=time.time() - 86400)
    usual = replace(usual, step=400, steps=1000, round=50, speed=2.0, waiting=0.25)

    def write(machine: int, beat: int, **own) -> None:
        writer.poll()
        writer.write(registry.HEARTBEATS, machine, (1, beat, 1), replace(usual, **own).to_bytes())

    def beat() -> None:
        for number in range(1, 2000):
            for machine in (0, 1):
                transfer = ["model", 12_000_000, 48_000_000, 90.0] if machine else []
                losses = [1.0 + machine] * 6
                write(machine, number, losses=losses, time=time.time() - 0.5, transfer=transfer)
            if ended.wait(0.02):
                return

    write(2, 1, state="failed", reason=HOSTILE, error=HOSTILE, step=30)
    write(3, 1, time=time.time() + 3600)
    points = [[10.0 * n, 1 + n // 5, 40 * n, 3 - n / 5, 4.0, 0.1] for n in range(10)]
    points.append([45.0, 160, f"has failed: {HOSTILE}"])
    writer.write(registry.HISTORY, 0, (1, 1), json.dumps(points).encode())
    ended = threading.Event()
    (thread := threading.Thread(target=beat)).start()
    while len(writer.seen) < 4:
        time.sleep(0.01)
    yield str(tmp_path / "run")
    ended.set()
    thread.join()


def printed(capsys, *words: object, code: object = "") -> str:
    with pytest.raises(SystemExit, match=f"^{code}$"):
        main([*map(str, words)])
    return capsys.readouterr().out


def test_the_table_shows_each_machine_and_the_end(run, capsys) -> None:
    head, _, *lines = (text := printed(capsys, "status", run, code=UNHEALTHY)).splitlines()
    assert "training, at step 400 of 1,000 (40%), round 50; expected to end in 5 min" in head
    assert lines[0].split()[:6] == ["0", "training", "400", "1", "2", "25%"]
    assert [line.split()[1] for line in lines[1:5]] == ["training", "failed", "silent", "not"]
    assert lines[2].endswith("24 h ago")
    assert lines[6] == r"machine 2: last error: \x1b[2J<script>alert(1)</script>\n$x^$"
    assert lines[7].startswith("the loss of machine 1 stays far from the others': 2 against 1")
    assert "\x1b" not in text


def test_a_long_transfer_shows_its_progress(run, capsys) -> None:
    line = "machine 1: receives the run's model: 12.0 MB of 48.0 MB (25 %), 90 s left"
    assert line in printed(capsys, "status", run, code=UNHEALTHY)
    machines = json.loads(printed(capsys, "status", run, "--json", code=UNHEALTHY))["machines"]
    assert [machine["transfers"] for machine in machines[:2]] == [
        [],
        [{"kind": "model", "bytes": 12_000_000, "total_bytes": 48_000_000, "seconds_left": 90.0}],
    ]


def test_json_has_the_same(run, capsys) -> None:
    status = json.loads(printed(capsys, "status", run, "--json", code=UNHEALTHY))
    assert (status["state"], status["steps"], status["seconds_left"]) == ("training", 1000, 300)
    assert [m["loss_is_far"] for m in status["machines"]] == [False, True, False, False, False]
    assert (
        status["machines"][0]["seconds_since_seen"]
        < 1
        < status["machines"][2]["seconds_since_seen"]
    )


@pytest.mark.exhaustive
def test_the_report_draws_four_figures_and_keeps_text_as_text(run, capsys, tmp_path) -> None:
    pytest.importorskip("matplotlib")
    printed(capsys, "report", run, "-o", page := tmp_path / "page.html")
    assert page.read_text().count("<figure>") == 4
    assert "&lt;script&gt;" in page.read_text()
    assert "step 160: machine 0 has failed" in page.read_text()
    assert "machine 3 has fallen silent" in page.read_text()
    assert "<script" not in page.read_text()
    printed(capsys, "report", run, "-o", picture := tmp_path / "page.png")
    assert picture.read_bytes().startswith(b"\x89PNG")


def test_watch_ends_with_the_run(tmp_path, capsys) -> None:
    writer = registry.Registry(open_place(tmp_path), 1)
    heartbeat = Heartbeat("finished", run=writer.open(0, None), step=9, reached=9)
    writer.write(registry.HEARTBEATS, 0, (1, 1, 1), heartbeat.to_bytes())
    assert "finished, at step 9" in printed(capsys, "status", tmp_path, "--watch")
    assert "has finished already" in printed(capsys, "stop", tmp_path)
