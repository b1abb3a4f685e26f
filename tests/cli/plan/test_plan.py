"""A plan's terms add up, its H is the fewest, and its memory is what exchanges keep."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
import torch

import thinwire as tw
from thinwire.algorithm.exchange.traffic import Sizes
from thinwire.algorithm.serialization.frame import HEADER
from thinwire.base.link import Link
from thinwire.cli import main
from thinwire.cli.mesh import mesh_code
from thinwire.cli.plan import figures, show
from thinwire.local_steps.simulate.plan import (
    DEFAULT,
    LEAST_ROUNDS,
    MOST_H,
    Coding,
    Job,
    advice,
    cost,
    costs,
    options,
    quicker,
    totals,
)
from thinwire.local_steps.simulate.plan_auto import auto_plan
from thinwire.local_steps.simulate.run import Method, run_sizes
from thinwire.local_steps.simulate.virtual_time import Compute

JOB = Job(10_000_000, 0.5, 8, Link(1e8, 0.01))
WIDE = Coding(2.5e-9, 3.1e-10)
BY_NAME = {option.name: option for option in options()}


def test_an_all_reduce_is_a_ring_at_line_rate() -> None:
    found = cost(BY_NAME["vanilla, all-reduce"], JOB)
    payload = 2 * 7 / 8 * 4e7
    assert found.sent == found.received == payload
    assert found.talk == pytest.approx(payload * 8 / 1e8 * 1.0456 + 14 * 0.01, rel=0.002)


@pytest.mark.parametrize("name", ["vanilla, all-reduce", "TopK 1 % 4 bit, gather", "8-bit ring"])
def test_ranks_that_share_a_line_share_the_coding_and_the_memory_too(name) -> None:
    job = replace(JOB, params=1 << 26, coding={name: WIDE})
    alone, shared = (cost(BY_NAME[name], replace(job, shards=shards)) for shards in (1, 8))
    # As many bytes cross the line, but for headers, and the word that each part is done.
    assert shared.sent == pytest.approx(alone.sent, rel=0.01)
    assert shared.code == pytest.approx(alone.code / 8, rel=0.2)
    assert shared.kept == alone.kept / 8
    line = 8 * max(shared.sent, shared.received) / job.link.bandwidth
    assert shared.talk > line + 2 * job.link.latency
    if name == "vanilla, all-reduce":  # Elsewhere shorter frames may go another way.
        assert shared.talk == pytest.approx(alone.talk + 2 * job.link.latency, rel=0.01)


def test_a_master_hears_all_and_answers_all() -> None:
    found = cost(BY_NAME["Qsparse 1 %, server"], JOB)
    C = tw.TopK(density=0.01) >> tw.TwoLevel()
    assert found.received <= 7 * (HEADER + C.nbytes(10_000_000))
    # The answers share the master's line, and so all come with the last.
    line = (found.sent + 7 * Sizes(C, 10_000_000).whole) * 8 / 1e8 * 1.0456
    assert found.talk == pytest.approx(line + 0.02, rel=0.01)


@pytest.mark.parametrize("N", [3, 12])
def test_the_defaults_total_is_that_of_all_its_rounds(N: int) -> None:
    option, job = BY_NAME[DEFAULT], replace(JOB, params=1 << 17, workers=N, steps=80)
    assert option.code == "tw.isoloco(H={H})"
    method = Method(option.preset["exchange"], Sizes(option.preset["compressor"], job.params), 8)
    ended = run_sizes(method, [job.link] * N, 10, Compute(job.step))
    _, link = totals(cost(option, job), 8, job)
    assert link == pytest.approx(max(*ended.sent, *ended.received), rel=0.05)


@pytest.mark.slow
def test_the_needed_H_is_the_fewest_that_reaches_the_utilisation() -> None:
    for found in costs(JOB):
        assert found.utilisation(found.H_needed, JOB.step) >= JOB.utilisation
        if found.H_needed > 1:
            assert found.utilisation(found.H_needed - 1, JOB.step) < JOB.utilisation


def test_coding_and_software_are_terms_of_their_own() -> None:
    name = "Qsparse 1 %, gather"
    plain = cost(BY_NAME[name], JOB)
    coded = cost(BY_NAME[name], replace(JOB, coding={name: Coding(1e-9, 2e-10)}))
    assert (plain.code, coded.talk) == (0, plain.talk)
    assert coded.code == pytest.approx(1e7 * (1e-9 + 7 * 2e-10))
    assert cost(BY_NAME[name], replace(JOB, message=0.1)).talk == pytest.approx(plain.talk + 0.1)


def test_workers_that_share_cores_wait_for_each_others_coding() -> None:
    name = "Qsparse 1 %, gather"
    coding = {name: Coding(1e-9, 2e-10)}
    own, more, shared = (
        cost(BY_NAME[name], replace(JOB, coding=coding, cores=cores)).code for cores in (8, 16, 2)
    )
    assert own == more == pytest.approx(1e7 * (1e-9 + 7 * 2e-10))
    assert shared == pytest.approx(4 * own)


def test_no_cores_are_no_machine() -> None:
    with pytest.raises(tw.ConfigError, match="cores is 0; it must be a whole number in"):
        replace(JOB, cores=0)


@pytest.mark.in_ci("1000000.0-1")
@pytest.mark.parametrize("cores", [1, 2, 4, 8])
@pytest.mark.parametrize("rate", [1e6, 1e8, 1e10])
def test_on_shared_cores_nothing_takes_less_than_no_time(cores, rate) -> None:
    job = Job(100_000, 0.01, 8, Link(rate, 0.001), coding=dict.fromkeys(BY_NAME, WIDE), cores=cores)
    for found in costs(job):
        assert found.talk >= -1e-9
        assert found.code >= -1e-9
        assert found.utilisation(found.H, job.step) <= 1 + 1e-9


def test_memory_is_the_anchor_and_what_the_exchange_keeps() -> None:
    kept = {found.option.name: found.kept / 4e7 for found in costs(JOB)}
    assert kept["vanilla, all-reduce"] == 1
    assert kept["Qsparse 1 %, gather"] == 2
    assert kept[DEFAULT] == 2
    assert kept["DiLoCo, ring"] == 2  # Its outer momentum, and no residual.
    assert kept["8-bit ring"] == 1
    assert kept["8-bit gossip, ring"] == 2
    assert kept["CHOCO TopK 10 %"] == 3


def test_advice_takes_the_default_and_says_when_nothing_helps() -> None:
    best, H, reason = advice(JOB, costs(JOB))
    assert (best.option.name, H) == (DEFAULT, max(4, best.H_needed))
    assert f"H = {H} keeps the machines at least 90% busy" in reason
    fast = replace(JOB, link=Link(1e12, 1e-6), step=10.0)
    assert advice(fast, costs(fast))[:2] == (costs(fast)[0], 1)
    slow = replace(JOB, link=Link(1e3, 1.0), step=0.01)
    best, H, reason = advice(slow, costs(slow))
    assert H == MOST_H
    assert "No fixed H up to 512 keeps the machines 90% busy. H = 512 comes closest" in reason


def test_a_short_run_is_advised_to_have_rounds_enough_to_learn() -> None:
    short = replace(JOB, steps=100, link=Link(2e6, 0.05))
    found = costs(short)
    best, H, reason = advice(short, found)
    assert H == short.most_H == 100 // LEAST_ROUNDS
    assert "in a run of 100 steps" in reason
    assert best.option.name == DEFAULT


CODED = {name: Coding(3e-8, 5e-9) for name in BY_NAME if "all-reduce" not in name}
"""Of a machine so slow that over a fast line an all-reduce takes the least time."""
LAN = [
    Job(10_000_000, 0.05, workers, Link(rate, 5e-5), coding=coding)
    for workers in (2, 4, 16)
    for rate in (1e9, 1e10, 1e11)
    for coding in ({}, CODED)
]


def made_by(line: str) -> dict:
    return eval(f"dict({line})" if line.startswith("H=") else line, {"tw": tw})


@pytest.mark.exhaustive
@pytest.mark.parametrize("job", LAN, ids=lambda j: f"{j.workers}, {j.link.say()}, {len(j.coding)}")
def test_the_code_to_paste_has_the_H_that_is_recommended(job) -> None:
    best, H, _ = advice(job, costs(job))
    assert made_by(best.option.code.format(H=H))["H"] == H


def test_a_method_of_one_step_a_round_is_never_recommended_with_more() -> None:
    job = Job(10_000_000, 0.05, 2, Link(1e10, 5e-5), coding=CODED)
    found = {c.option.name: c for c in costs(job)}
    vanilla, local = found["vanilla, all-reduce"], found["local SGD, all-reduce"]
    assert vanilla.H_needed == local.H_needed > 1
    assert (vanilla.possible, local.possible) == (False, True)
    assert advice(job, list(found.values()))[0] is found[DEFAULT]
    assert quicker(job, list(found.values())) is local


def test_no_other_method_is_named_while_the_defaults_rounds_are_short() -> None:
    assert quicker(JOB, costs(JOB)) is None


def test_every_options_code_makes_its_preset() -> None:
    for option in options():
        made = made_by(option.code.format(H=5))
        assert made.get("outer", tw.Average()) == option.preset["outer"]
        assert made["exchange"] == option.preset["exchange"]
        assert made.get("compressor", tw.Identity()) == option.preset["compressor"]
        assert made["H"] == (5 if option.chooses_H else 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["--params", "1e6"], "needs --step-time, such as --step-time 0.8s"),
        (["--params", "lots"], "write 1.1e9, 350M or 70B"),
        (["--params", "1e6", "--step-time", "1", "--workers", "4", "--bandwidth", "0", "--latency",
          "1ms"], "write one such as 100mbit"),
        (["--params", "1e6", "--step-time", "1", "--workers", "1", "--bandwidth", "1e8",
          "--latency", "1ms"], "2 to 1024 workers"),
        (["--params", "1e6", "--step-time", "1", "--workers", "4", "--bandwidth", "1e8",
          "--latency", "1ms", "--utilisation", "1"], "write 0.9"),
        (["--params", "1e6", "--step-time", "1", "--workers", "8", "--bandwidth", "1e8",
          "--latency", "1ms", "--cores", "6"], "write --cores 4"),
        (["--params", "1e6", "--step-time", "1", "--workers", "8", "--bandwidth", "1e8",
          "--latency", "1ms", "--cores", "8", "--shards", "2"], "leave out --cores or --shards"),
        (["--params", "1e6", "--step-time", "1", "--workers", "8", "--bandwidth", "1e8",
          "--latency", "1ms", "--shards", "0"], "write --shards 8"),
        (["--params", "1e6", "--measure", "--step-time", "1"], "write torchrun"),
        (["--params", "1e6", "--measure", "--workers", "4"], "--workers 4 cannot be used with"),
        (["--params", "1e6", "--measure", "--bandwidth", "1mbit"], "--bandwidth 1mbit cannot"),
        (["--params", "1e6", "--measure", "--latency", "1ms"], "leave one of the two out"),
        (["--params", "1e6", "--measure", "--step-time", "1", "--step-from", "a:b"],
         "--step-time 1 and --step-from a:b both say how long"),
        (["--params", "1e6", "--step-from", "a:b"], "timed with --measure"),
        (["--params", "1e6", "--cores", "2", "--no-coding"], "--cores 2 makes workers wait"),
    ],
)  # fmt: skip
def test_a_wrong_argument_is_refused_with_a_right_one(arguments, said, capsys) -> None:
    with pytest.raises(SystemExit) as stop:
        main(["plan", *arguments])
    assert stop.value.code == 2
    error = capsys.readouterr().err
    assert said in error
    assert error.count("\n") == 1


def told_and_code(out: str) -> tuple[list[str], list[str]]:
    """What a plan says, and the lines of it that make an optimizer, which may be long."""
    lines = [line for line in out.splitlines() if line.strip()]
    made = [line for line in lines if line.strip().startswith("optimizer = tw.LocalSGD(model, ")]
    return [line for line in lines if line not in made], [line.strip() for line in made]


def test_the_command_prints_a_table_a_reason_and_code_within_80_columns(
    capsys, monkeypatch, tmp_path
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    job = "--params 1e7 --step-time 0.5 --workers 8 --bandwidth 100mbit --latency 10ms"
    file = tmp_path / "plan.json"
    with pytest.raises(SystemExit) as stop:
        main(["plan", *job.split(), "--no-coding", "--json", str(file)])
    assert not stop.value.code
    out = capsys.readouterr().out
    assert all(option.name in out for option in options())
    assert "For a run of 10,000 steps (--steps), " in out
    lines, codes = told_and_code(out)
    assert max(len(line) for line in lines) <= 80
    assert codes
    assert "…" not in out
    told = {r["method"]: r for r in json.loads(file.read_text())["results"]}
    assert told["vanilla, all-reduce"]["H_needed"] is None
    assert told["local SGD, all-reduce"]["H_needed"] > 1
    take = json.loads(file.read_text())["take"]
    assert take["fewer_than_ddp"] == 4e7 * (1 + 10_000 * 1.75) / take["busiest_link"]
    assert "times fewer bytes than DDP" in " ".join(out.split())


def test_workers_of_several_ranks_are_told_of_their_mesh(capsys, monkeypatch, tmp_path) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    job = "--params 1e7 --step-time 0.5 --workers 8 --bandwidth 100mbit --latency 10ms"
    file = tmp_path / "plan.json"
    with pytest.raises(SystemExit) as stop:
        main(["plan", *job.split(), "--shards", "4", "--no-coding", "--json", str(file)])
    assert not stop.value.code
    lines, codes = told_and_code(capsys.readouterr().out)
    assert max(len(line) for line in lines) <= 80
    assert "8 workers of 4 ranks" in lines[0]
    assert set(mesh_code(8, 4)) <= {line.strip() for line in lines}
    told = json.loads(file.read_text())
    assert told["job"]["shards"] == 4
    assert told["isotropic"]["code"] == told["take"]["code"]
    assert "    thinwire run torchrun --nnodes 8 --nproc-per-node 4 ... train.py" in lines
    for code, what in zip(codes, ("take", "overlapped"), strict=True):
        assert 'tw.LocalSGD(model, optimizer, group=mesh["sites"], **tw.' in code
        assert told[what]["code"].splitlines()[-1] == code


WIDEST = [
    JOB,
    LAN[-1],
    Job(7_000_000_000, 123.4, 8, Link(1e9, 0.05)),
    Job(7850, 1e-4, 3, Link(56e3, 0.3)),
]


@pytest.mark.exhaustive
@pytest.mark.parametrize("job", WIDEST, ids=lambda j: f"{j.params}")
def test_the_table_has_seconds_of_a_round_and_is_whole_in_80_columns(
    job, capsys, monkeypatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    job = replace(job, coding=dict.fromkeys(BY_NAME, WIDE))
    found = costs(job)
    show(job, found, *advice(job, found), coding="measured in rounds of this job")
    lines, _ = told_and_code(capsys.readouterr().out)
    assert max(len(line) for line in lines) <= 80
    assert "…" not in "".join(lines)
    for c in found:
        (row,) = (line for line in lines if line.strip().startswith(f"{c.option.name} "))
        cells = row.split()
        # H and the round's seconds come before busy, which alone ends in %.
        (busy,) = (n for n, cell in enumerate(cells) if cell.endswith("%") and n > 4)
        assert cells[busy - 2 : busy] == [f"{c.H}", figures(c.seconds(c.H, job.step))]
        assert cells[busy + 1] == (f"{c.H_needed}" if c.possible else "never")


@pytest.mark.exhaustive
def test_speeds_recommend_rounds_by_the_clock(tmp_path, capsys) -> None:
    said = "--params 350M --step-time 0.8 --workers 6 --bandwidth 200mbit --latency 40ms"
    file = tmp_path / "plan.json"
    with pytest.raises(SystemExit) as stop:
        main(["plan", *said.split(), "--no-coding", "--speeds", "1,2,8", "--json", str(file)])
    assert not stop.value.code
    timed, H = (json.loads(file.read_text())[name] for name in ("timed", "take"))
    slow, middle, fast = timed["steps"]
    assert slow == pytest.approx(H["H"], abs=1)
    assert (middle, fast) == (2 * slow, 8 * slow)
    assert timed["equal"] < 0.6 < 0.85 < timed["busy"]
    assert f"tw.Timed(seconds={timed['seconds']:g})" in timed["code"]
    assert timed["code"] in capsys.readouterr().out.replace("    optimizer", "optimizer")


def test_evening_costs_a_share_of_the_local_steps_and_memory_but_no_byte() -> None:
    plain = cost(BY_NAME["Qsparse 5 %"], replace(JOB, tokens=128))
    few, many = (cost(BY_NAME[DEFAULT], replace(JOB, tokens=n)) for n in (128, 1 << 17))
    assert few.code == 4 * JOB.step == 1024 * many.code
    assert few.H_needed - plain.H_needed == pytest.approx(9 * 4, abs=1)
    assert many.H_needed - plain.H_needed <= 1
    assert (few.sent, few.received) == (plain.sent, plain.received)
    assert few.peak > plain.peak + 2 * JOB.params


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rate", "schedule"), [(1e9, (8, 4, 0, 0)), (1e4, (2, 8, 8, 20))], ids=["fast", "slow"]
)
def test_the_bytes_of_auto_are_those_that_the_default_sends(rate, schedule) -> None:
    job = Job(256 * 256, 0.1, 2, Link(rate, 1e-4), steps=96)
    planned = auto_plan(job, cost(BY_NAME[DEFAULT], job))
    assert schedule[1:3] == (planned.H, planned.late)
    torch.manual_seed(0)
    models = [torch.nn.Linear(256, 256, bias=False) for _ in range(2)]
    models[1].load_state_dict(models[0].state_dict())
    method = tw.isoloco(H=((0, 8, 0, 0), schedule))
    workers = [
        tw.LocalSGD(m, torch.optim.SGD(m.parameters(), 1e-3), group=tw.Seat(rank, 2), **method)
        for rank, m in enumerate(models)
    ]
    cluster = tw.LockStep(workers)
    for _ in range(job.steps):
        for model in models:
            model.weight.grad = torch.randn(256, 256)
        cluster.step()
    assert planned.busiest_link == pytest.approx(workers[0].stats.link, rel=0.05)


def joined(words: str, tmp_path, capsys) -> tuple[dict, str]:
    job = f"--params 1B --step-time 1s --no-coding --json {tmp_path / 'plan.json'} {words}"
    with pytest.raises(SystemExit) as stop:
        main(["plan", *job.split()])
    assert not stop.value.code
    out = capsys.readouterr().out
    assert max(map(len, out.splitlines())) <= 80
    return json.loads((tmp_path / "plan.json").read_text())["join"], " ".join(out.split())


def test_a_plan_for_join_mode_counts_the_load_of_the_listener(tmp_path, capsys) -> None:
    job = "--workers 8 --bandwidth 100mbit --steps 300 --join"
    listener, said = joined(f"{job} listener", tmp_path, capsys)
    assert listener["busiest_link"] == listener["sent_bytes"] == listener["received_bytes"]
    assert "than one for this job" not in said.partition("Synchronous steps (")[0]
    assert listener["first_step_seconds_with_model"] == pytest.approx(7 * 335, rel=0.05)
    bucket, said = joined(f"{job} bucket", tmp_path, capsys)
    assert bucket["speedup"] < listener["speedup"]
    assert "than one for this job" not in said
    assert bucket["store_bytes"] == pytest.approx(4e9 + 8 * bucket["sent_bytes"], rel=0.05)


def test_the_store_of_a_long_run_stays_bounded_and_slow_machines_add_less(tmp_path, capsys) -> None:
    job = "--workers 2 --bandwidth 1gbit --steps 600k --speeds 1,4 --join listener"
    plan, _ = joined(job, tmp_path, capsys)
    assert 6 * 4e9 <= plan["store_bytes"] <= 8 * 4e9
    assert 1.2 < plan["speedup"] <= 1.25


@pytest.mark.parametrize(
    ("bandwidth", "bits", "ending"),
    [
        ("1gbit", 8, "--machines 2 THINWIRE"),
        ("10mbit --min-bits 0.5", 0.5, "--min-bits 0.5 THINWIRE"),
        ("3mbit", 1, "--sync updates THINWIRE"),
        ("1kbit", 1, "Train this job on one machine"),
    ],
)
def test_a_plan_shows_both_kinds_of_steps_and_recommends_only_a_gain(
    bandwidth, bits, ending, tmp_path, capsys
) -> None:
    job = f"--params 10M --workers 2 --latency 1ms --bandwidth {bandwidth} --join listener"
    plan, said = joined(job, tmp_path, capsys)
    assert (plan["sync"], plan["synchronous"]["bits"]) == ("gradients", bits)
    assert said.index("(the default)") < said.index("(--sync updates)")
    assert ending in " ".join(said.split())
    assert f"{plan['speedup']:.2f}x" in said
    assert f"{plan['synchronous']['speedup']:.2f}x" in said


def test_synchronous_steps_wait_for_the_last_buckets_and_one_round_trip(tmp_path, capsys) -> None:
    job = "--params 10M --steps 100 --latency 10ms --bandwidth 1gbit --join listener --workers"
    plan, _ = joined(f"{job} 2", tmp_path, capsys)
    two = plan["synchronous"]
    assert two["gradient_bytes"] == pytest.approx(1e7 * 8.25 / 8, rel=1e-3)
    assert two["wait_seconds"] == pytest.approx(0.02 + 0.25 * 1.1 * 0.0825, rel=0.06)
    assert two["hidden_seconds"] == pytest.approx(0.75 * 1.1 * 0.0825, rel=0.06)
    assert two["seconds"] == pytest.approx(100 * (1 + two["wait_seconds"]))
    assert two["speedup"] == pytest.approx(plan["seconds_alone"] / two["seconds"])
    assert two["sent_bytes"] == pytest.approx(100 * two["gradient_bytes"], rel=0.06)
    assert two["newcomer_seconds"] == pytest.approx(0.96, rel=0.06)
    four = joined(f"{job} 4", tmp_path, capsys)[0]["synchronous"]
    assert four["received_bytes"] == four["sent_bytes"] == four["busiest_link"]
    assert four["busiest_link"] == pytest.approx(150 * four["gradient_bytes"], rel=0.06)
    assert 4 / four["speedup_by_listener"] == pytest.approx(0.98 + 2 * four["wait_seconds"], 1e-3)
    unequal = joined(f"{job} 2 --speeds 1,4", tmp_path, capsys)[0]["synchronous"]
    assert unequal["speedup"] == pytest.approx(1.25 * 0.25 / (0.25 + unequal["wait_seconds"]))


def test_a_plan_through_a_bucket_has_only_local_steps(tmp_path, capsys) -> None:
    job = "--params 10M --workers 2 --bandwidth 100gbit --join bucket"
    plan, said = joined(job, tmp_path, capsys)
    assert (plan["sync"], plan["synchronous"]) == ("updates", None)
    assert "ynchronous" not in said


@pytest.mark.in_ci("1-8")
@pytest.mark.parametrize(("steps", "H"), [(1, 8), (200, 16), (1 << 40, 256)])
def test_on_a_slow_line_auto_lengthens_its_rounds_with_the_run(steps, H) -> None:
    job = replace(JOB, workers=2, link=Link(1e4, 0.01), steps=steps)
    assert auto_plan(job, cost(BY_NAME[DEFAULT], job)).H == H
