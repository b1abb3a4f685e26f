"""`make demo`: a plain script alone, and on two machines with thinwire and with DDP."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.launcher_jobs import alive
from thinwire.cli.demos.demo import script
from thinwire.cli.demos.demo.paced_link import PacedLink
from thinwire.errors import ThinwireError

ROOT = Path(__file__).parents[4]


def test_make_demo_runs_the_command() -> None:
    assert "/thinwire demo-lan " in (ROOT / "Makefile").read_text()


@pytest.mark.network
@pytest.mark.usefixtures("forked_ranks")
def test_time_accuracy_and_bytes_stand_side_by_side(monkeypatch, tmp_path, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    script.demo_lan(epochs=2, link="1gbit")
    out = capsys.readouterr().out
    print(out)
    table = re.sub(r"(\S+) kB", lambda size: f"{float(size[1]) / 1000} MB", out)
    rows = re.findall(r"(?m)^(?:one|two).{21} *(\S+) s +(\S+)x +\S+% +(\S+) *(\S*)", table)
    alone, joined, ddp, qsparse, qprsgd, free = ([float(n or 0) for n in row] for row in rows)
    assert free[2:] == ddp[2:]
    assert qsparse[3] < qprsgd[3] < ddp[3] / 10
    for seconds, speed_up, _, _ in (alone, joined, ddp, qsparse, qprsgd, free):
        assert speed_up == pytest.approx(alone[0] / seconds, abs=0.01)
    assert joined[2] == pytest.approx(alone[2], rel=0.05)
    assert ddp[2] == pytest.approx(alone[2], rel=0.01)
    assert float(re.search(r"weights (\S+)% away", out)[1]) < 2
    assert "the machines take synchronous steps" in out
    assert "invitation" not in out
    assert "THINWIRE_JOIN" not in out
    # 48 gradients of 1.8 MB, or of at most 16 bits an entry; headers and acknowledgements add 7 %.
    assert 5 < joined[3] < 50
    assert ddp[3] == pytest.approx(92.3, abs=0.3)


def test_messages_queue_on_the_link_and_an_idle_link_saves_no_time() -> None:
    link = PacedLink(8e6)
    arrivals = [link.arrival(departure, 100_000) for departure in (0.0, 0.0, 5.0)]
    assert arrivals == pytest.approx([0.1048, 0.2095, 5.1048], abs=2e-4)


def test_a_wrong_link_is_refused_before_anything_runs(capsys) -> None:
    with pytest.raises(ThinwireError, match="100mbit"):
        script.demo_lan(link="fast")
    assert not capsys.readouterr().out


@pytest.mark.exhaustive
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
        script.summary("test accuracy 50.0%", {}, 1e8, 0.0)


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
