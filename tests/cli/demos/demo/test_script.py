"""`make demo`: a plain script alone, and on two machines with thinwire and with DDP."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest

from tests.cli.launcher_jobs import alive
from thinwire.base.link import Link
from thinwire.cli.demos.demo import script
from thinwire.cli.demos.demo.line import SlowLine
from thinwire.errors import ThinwireError

ROOT = Path(__file__).parents[4]


def test_make_demo_runs_the_command() -> None:
    assert "/thinwire demo-lan\n" in (ROOT / "Makefile").read_text()


@pytest.mark.network
def test_time_accuracy_and_bytes_stand_side_by_side(monkeypatch, tmp_path, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    script.demo_lan(epochs=2)
    out = capsys.readouterr().out
    print(out)
    rows = re.findall(r"^(?:one|two).{12} *(\S+) s +(\S+)x +\S+% +(\S+) *(\S*)", out, re.MULTILINE)
    alone, joined, ddp = ([float(each or 0) for each in row] for row in rows)
    for seconds, speed_up, _, _ in (alone, joined, ddp):
        assert speed_up == pytest.approx(alone[0] / seconds, abs=0.01)
    assert joined[2] == pytest.approx(alone[2], rel=0.05)
    assert ddp[2] == pytest.approx(alone[2], rel=0.01)
    assert float(re.search(r"weights (\S+)% away", out)[1]) < 2
    assert "the machines take synchronous steps" in out
    # 48 gradients of 1.8 MB, or of at most 16 bits an entry.
    assert 5 < joined[3] < 46
    assert ddp[3] == pytest.approx(86.4, abs=0.2)


def test_the_line_delays_by_its_rate_and_counts_both_ways() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        line = SlowLine(server.getsockname()[1], Link(bandwidth=8e6, latency=0.05))
        with closing(line), socket.create_connection(("127.0.0.1", line.port)) as near:
            began = time.monotonic()
            near.sendall(data := bytes(range(250)) * 200)
            near.shutdown(socket.SHUT_WR)
            with server.accept()[0] as far, far.makefile("rb") as coming:
                assert coming.read() == data
                assert time.monotonic() - began > 0.1
                far.sendall(b"done")
                assert near.recv(9) == b"done"
    assert line.carried == [len(data), 4]


@pytest.mark.network
@pytest.mark.usefixtures("forked_ranks")
def test_a_run_that_fails_ends_the_demo_and_shows_its_error(capsys) -> None:
    with pytest.raises(ThinwireError, match="this run failed with exit code 2"):
        script.compare([str(ROOT / "examples" / "train.py"), "--epochs", "0"])
    assert "--epochs must be at least 1, not 0" in capsys.readouterr().out


def test_without_a_script_or_its_figures_nothing_is_compared() -> None:
    with pytest.raises(ThinwireError, match=r"there is no file none\.py"):
        script.compare(["none.py"])
    with pytest.raises(ThinwireError, match="has printed no accuracy and time"):
        script.summary("test accuracy 50.0%", "test accuracy 50.0%", "", 0, 0.0)


@pytest.mark.network
def test_ctrl_c_ends_the_script_with_one_line(tmp_path: Path) -> None:
    waits = tmp_path / "waits.py"
    waits.write_text("import os, time; os.write(1, b'rank %d\\n' % os.getpid()); time.sleep(120)")
    with subprocess.Popen(
        [sys.executable, "-m", script.__name__, str(waits)], text=True, start_new_session=True,
        stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    ) as demo:  # fmt: skip
        ranks = (int(line.split()[1]) for line in demo.stdout if line.startswith("   rank "))
        pids = [next(ranks)]
        os.killpg(demo.pid, signal.SIGINT)
        _, err = demo.communicate(timeout=60)
    assert (demo.returncode, err) == (130, "demo: interrupted\n")
    assert not any(map(alive, pids))
