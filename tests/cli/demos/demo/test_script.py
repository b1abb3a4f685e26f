"""`make demo`: the plain script learns as much with the prefix as with DDP, and sends far less."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests import forked
from tests.cli.launcher_jobs import alive
from thinwire.errors import ThinwireError
from thinwire_cli.demos.demo import script

ROOT = Path(__file__).parents[4]


def test_make_demo_runs_the_plain_script() -> None:
    assert f"python -m {script.__name__} examples/ddp.py\n" in (ROOT / "Makefile").read_text()


@pytest.mark.network
def test_accuracy_and_bytes_stand_side_by_side_with_the_command(monkeypatch, capsys) -> None:
    run, pythons = script._run, iter([forked.python(), sys.executable])

    def only_the_prefix_starts_anew(title: str, arguments: list[str]) -> str:
        with monkeypatch.context() as patch:
            patch.setattr("sys.executable", next(pythons))
            return run(title, arguments)

    monkeypatch.setattr(script, "_run", only_the_prefix_starts_anew)
    monkeypatch.chdir(ROOT)
    script.compare(["examples/ddp.py", "--steps", "200"])
    out = capsys.readouterr().out
    print(out)
    ((ddp, thin),) = re.findall(r"^test accuracy +(\S+)% +(\S+)%$", out, re.MULTILINE)
    assert float(thin) > float(ddp) - 3 > 35
    ((dense, sent, times),) = re.findall(r"a worker sent +(\S+) MB +(\d+) kB +(\d+) times few", out)
    # The model and 200 gradients of 272 kB, less the steps of a last round that is still late.
    assert 50.2 <= float(dense) <= 54.6
    assert 100 < int(times) == pytest.approx(1000 * float(dense) / int(sent), rel=0.02)
    assert "\n    thinwire run torchrun --nproc-per-node 2 examples/ddp.py --steps 200\n" in out


@pytest.mark.network
@pytest.mark.usefixtures("forked_ranks")
def test_a_run_that_fails_ends_the_demo_and_shows_its_error(capsys) -> None:
    with pytest.raises(ThinwireError, match="this run failed with exit code 1"):
        script.compare([str(ROOT / "examples" / "ddp.py"), "--steps", "0"])
    assert "--steps must be at least 1, not 0" in capsys.readouterr().out


def test_without_a_script_or_its_figures_nothing_is_compared() -> None:
    with pytest.raises(ThinwireError, match=r"there is no file none\.py"):
        script.compare(["none.py"])
    with pytest.raises(ThinwireError, match="has printed no bytes sent"):
        script.summary("test accuracy 50.0%", "test accuracy 50.0%", "")


@pytest.mark.network
def test_ctrl_c_ends_the_ranks_with_one_line(tmp_path: Path) -> None:
    waits = tmp_path / "waits.py"
    waits.write_text("import os, time; os.write(1, b'rank %d\\n' % os.getpid()); time.sleep(120)")
    with subprocess.Popen(
        [sys.executable, "-m", script.__name__, str(waits)], text=True, start_new_session=True,
        stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    ) as demo:  # fmt: skip
        ranks = (int(line.split()[1]) for line in demo.stdout if line.startswith("   rank "))
        pids = next(ranks), next(ranks)
        os.killpg(demo.pid, signal.SIGINT)
        _, err = demo.communicate(timeout=60)
    assert (demo.returncode, err) == (130, "demo: interrupted\n")
    assert not any(map(alive, pids))
