import json
import os
import signal
import subprocess
import time

import pytest

from tests.cli.forked_commands import thinwire
from thinwire.cli import main

PNG = b"\x89PNG\r\n\x1a\n"


def run(arguments, capsys):
    with pytest.raises(SystemExit) as stop:
        main(["simulate", *arguments])
    said = capsys.readouterr()
    return stop.value.code or 0, said.out, said.err


@pytest.mark.exhaustive
def test_it_trains_for_real_and_draws_who_computes(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    said = "--workers 4 --rounds 5 --H 2 --spread 0.3 --json r.json --picture p.png"
    code, out, _ = run(said.split(), capsys)
    assert code == 0
    (result,) = json.loads((tmp_path / "r.json").read_text())["results"]
    assert result["frames_are"] == "real"
    assert (result["lr"], result["batch"]) == (0.1, 8)
    assert len(result["curve"]) == 5
    assert result["accuracy"] > 0.2
    assert result["apart"] < 1e-6
    assert (tmp_path / "p.png").read_bytes().startswith(PNG)
    assert "machines compute" in out


@pytest.mark.parametrize("more", [[], ["--params", "7850"]], ids=["real", "sizes"])
def test_a_masters_link_is_compared_with_ddps(more, tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    job = ["--workers", "4", "--rounds", "3", "--preset", "local_sgd", "--H", "1"]
    code, out, _ = run([*job, "--json", "r.json", *more], capsys)
    assert code == 0
    (result,) = json.loads((tmp_path / "r.json").read_text())["results"]
    # A master moves three models a step, where a ring moves one and a half.
    assert result["ddp_link"] == 4 * 7850 * (1 + 3 * 1.5)
    assert result["busiest_link"] == pytest.approx(4 * 7850 * 3 * 3, rel=0.02)
    assert result["fewer_than_ddp"] == result["ddp_link"] / result["busiest_link"]
    assert "times more bytes than DDP" in out


def test_the_default_of_many_workers_spares_the_link_of_a_master(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    job, found = ["--workers", "16", "--rounds", "2", "--params", "2e5", "--json", "r.json"], []
    for more in ([], ["--exchange", "server"]):
        code, out, _ = run([*job, *more], capsys)
        assert code == 0
        assert ("the exchange is Sharded" in out) == (not more)
        found += json.loads((tmp_path / "r.json").read_text())["results"]
    assert found[0]["fewer_than_ddp"] > 100 > 2 > found[1]["fewer_than_ddp"]
    for wrong, said in (
        (["--exchange", "ring"], "choose from gather, sharded, server"),
        (["--exchange", "server", "--preset", "diloco"], "diloco takes no --exchange"),
    ):
        code, _, error = run([*job, *wrong], capsys)
        assert code == 2
        assert said in error


def test_too_many_workers_for_the_default_get_a_master_and_are_told(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("thinwire.local_steps.simulate.run.MOST_FRAMES", 100)
    job = ["--workers", "16", "--rounds", "1", "--params", "2e5"]
    code, out, _ = run(job, capsys)
    assert code == 0
    assert "the exchange is Server, since" in out
    assert run([*job, "--exchange", "sharded"], capsys)[0] == 2


def test_sizes_only_says_so_and_is_the_same_again(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    said = "--workers 8 --params 7B --preset qprsgd_gossip --rounds 3 --straggle 5%"
    results = []
    for name in ("a.json", "b.json"):
        assert run([*said.split(), "--json", name], capsys)[0] == 0
        results += json.loads((tmp_path / name).read_text())["results"]
    assert results[0]["frames_are"] == "exact"
    assert not {"lr", "batch"} & results[0].keys()
    for field in ("virtual_seconds", "frames", "sent_per_worker_and_round", "utilisation"):
        assert results[0][field] == results[1][field]


@pytest.mark.in_ci("sizes")
@pytest.mark.parametrize("more", [[], ["--params", "7850"]], ids=["real", "sizes"])
def test_late_rounds_leave_machines_less_time_to_wait(more, tmp_path, capsys, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    used = []
    for overlap in ([], ["--late", "4"], ["--late", "4", "--fragments", "2"]):
        job = ["--workers", "4", "--rounds", "6", "--link", "2mbit,10ms", "--json", "r.json"]
        code, out, _ = run([*job, *overlap, *more], capsys)
        assert code == 0
        assert ("4 steps overlapped" in out) == bool(overlap)
        assert ("2 fragments" in out) == ("2" in overlap)
        (result,) = json.loads((tmp_path / "r.json").read_text())["results"]
        used.append(result["utilisation"])
    assert used[0] < used[1]
    assert used[0] < used[2]


@pytest.mark.slow
def test_coding_takes_time_too_where_asked(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    took = []
    for more in ([], ["--coding"]):
        job = ["--workers", "4", "--params", "1e6", "--rounds", "2", "--json", "r.json", *more]
        code, out, _ = run(job, capsys)
        assert code == 0
        assert ("decoding included" in out) == bool(more)
        (result,) = json.loads((tmp_path / "r.json").read_text())["results"]
        took.append(result["seconds_per_round"])
        assert ("own" in result["compute"]) == bool(more)
    assert took[0] < took[1] < took[0] + 1


def test_workers_of_several_ranks_learn_the_same_and_share_a_line(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    found = []
    for more in ("", "--shards 2", "--shards 2 --params 7850"):
        said = f"--workers 3 --rounds 4 --preset vanilla --json r.json {more}"
        code, out, _ = run(said.split(), capsys)
        assert code == 0
        assert ("3 workers of 2 ranks, vanilla" in out) == bool(more)
        found += json.loads((tmp_path / "r.json").read_text())["results"]
    one, two, sizes = found
    assert "shards" not in one
    assert two["shards"] == sizes["shards"] == 2
    assert [c["accuracy"] for c in two["curve"]] == [c["accuracy"] for c in one["curve"]]
    # A header more a round for each message, and the word that all parts are done.
    assert one["uplink_framed"] + 3 * 4 * 26 == two["uplink_framed"]
    assert two["sent_per_worker_and_round"] == sizes["sent_per_worker_and_round"]
    assert two["frames"] == sizes["frames"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ("--shards 9999", "write --shards 8"),
        ("--workers 20000", "write --workers 10000 at most"),
        ("--workers many", "write 16"),
        ("--link 0mbit,1ms", "write one such as 100mbit"),
        ("--link 100mbit,soon", "write 20ms"),
        ("--topology ring", "takes no --topology; these do: qprsgd_gossip"),
        ("--preset vanilla --H 3", "takes no --H"),
        ("--step-time soon", "write 20ms"),
        ("--away 3", "write 1% or 0.01"),
        ("--preset qsparse_async --params 1e6", "run it with real frames"),
        ("--params 1e6 --lr 0.5", "leave out --lr, or --params"),
        ("--params 1e6 --batch 4", "--batch 4 is for a model that is trained"),
        ("--preset qprsgd_ring --workers 10000", "take fewer workers"),
        ("--params 1e6 --rounds 9 --link 100mbit,1ms,drop=50%", "0 bytes are too few for a frame"),
    ],
)
def test_a_wrong_argument_is_refused_with_a_right_one(
    arguments, said, capsys, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    code, _, err = run(arguments.split(), capsys)
    assert code == 2
    assert said in err.splitlines()[-1]


@pytest.mark.exhaustive
@pytest.mark.network
def test_ctrl_c_leaves_a_readable_log(tmp_path):
    command = thinwire("simulate", "--rounds", "100000")
    with subprocess.Popen(
        [*command, "--log", "l.jsonl"], cwd=tmp_path, stderr=subprocess.PIPE, text=True
    ) as process:
        deadline = time.monotonic() + 60
        log = tmp_path / "l.jsonl"
        while not (log.exists() and '"round"' in log.read_text()):
            assert time.monotonic() < deadline
            time.sleep(0.05)
        os.kill(process.pid, signal.SIGINT)
        _, err = process.communicate(timeout=20)
    assert process.returncode == 130
    assert "the log so far is l.jsonl" in err
    assert json.loads(log.read_text().splitlines()[-1])["status"] == "interrupted"
