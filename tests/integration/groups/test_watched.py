"""A run can be watched in every kind of group: by a line now and then, and by `--log`."""

from __future__ import annotations

import logging
import re
from types import SimpleNamespace

import pytest

import thinwire as tw
from tests.integration.groups import settings_jobs as jobs
from tests.integration.groups.contract import variant
from tests.integration.groups.ways import run_of
from thinwire.local_steps.resolve import BY_NAME, resolve
from thinwire.local_steps.runtime.progress import Progress
from thinwire.local_steps.worker.settings import Settings
from thinwire.local_steps.worker.summary import method_in_words
from thinwire.runs import read_runs

LINE = (
    r"round (\d+), step (\d+): .* so far, ([\d.]+) times fewer bytes than DDP. Waited (\d+) %(.*)"
)


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.parametrize(
    ("way", "N", "whom"),
    [
        ("process group", 3, "rank 2"),
        (variant(2), 2, "machine 1 (rank 2)"),
        ("elastic", 2, "the other workers"),
        ("bucket", 2, ""),
        ("hub", 2, "the hub"),
    ],
)
def test_line_and_file_have_round_saving_and_waits(way, N, whom, tmp_path) -> None:
    with run_of(way, tmp_path, N) as run:
        run.values(jobs.is_watched, slow=N - 1)
    lines = re.findall(LINE, run.logs[0])[-3:]
    assert [int(line[0]) for line in lines] == [3, 4, 5], run.logs[0]
    assert any(f"mostly for {whom}" in line[4] for line in lines)
    assert way == "hub" or max(int(line[3]) for line in lines) > 50
    # Three workers share one machine, for which the first speaks.
    assert ("Waited" in run.logs[1]) == (tmp_path / f"{getattr(way, 'each', 1)}.jsonl").exists()
    assert ("Waited" in run.logs[1]) == (N == 2)
    (logged,), notes = read_runs([tmp_path / "0.jsonl"])
    assert (logged.status, notes, logged.rounds[-1]["step"]) == ("done", [], int(lines[-1][1]))
    assert logged.rounds[-1]["waited"] > 0
    saving = logged.evaluations[-1]["saving_against_DDP"]
    assert saving == pytest.approx(float(lines[-1][2]), rel=0.01)


@pytest.mark.exhaustive
@pytest.mark.network
def test_a_resumed_run_continues_its_file_and_outlives_one_that_fails(tmp_path) -> None:
    file = tmp_path / "0.jsonl"
    with run_of("process group", tmp_path) as run:
        for stop in (5, 7):
            run.values(jobs.is_watched, slow=-1, stop=stop)
        (logged,), _ = read_runs([file])
        file.write_text("notes")
        run.values(jobs.is_watched, slow=-1)
    assert [line["step"] for line in logged.rounds] == list(range(2, 16, 2))
    assert (run.logs[0].count("training continues without --log"), file.read_text()) == (1, "notes")


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.parametrize(
    ("how", "printed"),
    [
        ("a round", "thinwire: PeerLost: lost rank 1: .{,150}resume from your last checkpoint.*"),
        ("a collective", "thinwire: a collective of the script lost a rank: .{,150}resume from.*"),
        ("a hook of its own", ".*reported"),
        ("Ctrl-C", "(?s).*Traceback.*KeyboardInterrupt"),
    ],
    ids=lambda text: text[:12],
)
def test_a_lost_rank_gets_one_line_and_no_failed_run_has_ended(how, printed, tmp_path) -> None:
    with run_of("process group", tmp_path) as run:
        first, _ = run.values(jobs.ends_badly, how=how)
    assert re.fullmatch(printed, first.strip()), first
    assert "training ended" not in run.logs[0]
    assert ("training was cut short after 2 rounds" in run.logs[0]) == (how == "Ctrl-C")


def test_lines_grow_rarer_and_each_has_the_waits_since_the_last(caplog) -> None:
    stats = SimpleNamespace(link=1000, ddp_link=250_000, unknown=0, link_meter=None)
    worker = SimpleNamespace(stats=stats, members=SimpleNamespace(fixed=True))
    group = SimpleNamespace(waited_for=lambda _: "rank 3")
    progress = Progress(worker, group, iter(range(0, 9999, 10)).__next__)
    progress.step_ends()
    caplog.set_level(logging.INFO, "thinwire")
    for n in range(210):
        progress.round_ended(tw.RoundReport(n, 8, 0, 0, 0, False), 8 * n + 8, 4.0 * (n < 6))
    first, *later = re.findall(LINE, caplog.text)
    assert first == ("5", "48", "250", "40", " of the last 60 s, mostly for rank 3")
    gaps = 120, 240, 480, 600, 600
    assert [line[3:] for line in later] == [("0", f" of the last {s} s") for s in gaps]


def test_a_method_is_told_in_words() -> None:
    def words(**given) -> str:
        return method_in_words(Settings.of(resolve(given)))

    for name, preset in BY_NAME.items():
        assert re.fullmatch(rf"{name}, [\w %,]+", words(**preset()))
    assert words(H=8) == "no compression"
    assert words(compressor=tw.RandK(k=9), exchange=tw.Gather(), outer=tw.Nesterov()) == (
        "a random 9 entries of a tensor unquantized, with the outer step Nesterov, over the "
        "exchange Gather"
    )
