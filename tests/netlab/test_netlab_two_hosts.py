"""The recipe for two hosts prints what it measured, and marks what it extrapolated."""

from __future__ import annotations

import importlib.util
import os
import re
import signal
import sys
from pathlib import Path

import pytest

from tests.netlab.netlab_hosts import BENCH, NOTHING, left_behind, needs_root, popen
from thinwire.errors import ThinwireError

ROOT = BENCH.parents[1]
RECIPE = ROOT / "recipes" / "two_hosts"


@pytest.fixture
def run(monkeypatch):
    """The recipe's run.py, under a name that the other recipes' do not have."""
    monkeypatch.syspath_prepend(str(BENCH))
    spec = importlib.util.spec_from_file_location("two_hosts", RECIPE / "run.py")
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "two_hosts", module)
    spec.loader.exec_module(module)
    return module


@pytest.fixture
def model(tmp_path: Path) -> Path:
    """A folder with a random GPT-2 of 0.2 M parameters, whose tokens are bytes."""
    transformers = pytest.importorskip("transformers")
    from tokenizers.pre_tokenizers import ByteLevel

    folder = tmp_path / "tiny"
    vocab = {byte: n for n, byte in enumerate([*sorted(ByteLevel.alphabet()), "<|endoftext|>"])}
    transformers.GPT2Tokenizer(vocab=vocab, merges=[]).save_pretrained(folder)
    config = transformers.GPT2Config(
        vocab_size=257, n_positions=32, n_embd=128, n_layer=1, n_head=2,
        bos_token_id=256, eos_token_id=256,
    )  # fmt: skip
    transformers.set_seed(0)
    transformers.GPT2LMHeadModel(config).save_pretrained(folder)
    return folder


def measured(run, seconds: float, lines: dict[str, float], values=(1.0, 1.0)):
    hosts = [
        {"seconds": seconds, "lines": {k: {"seconds": at, "value": v} for k, at in lines.items()}}
        for v in values
    ]
    return run.Run(hosts, 0)


def test_the_program_has_the_three_lines_of_the_readme() -> None:
    readme, program = (ROOT / "README.md").read_text(), (RECIPE / "train.py").read_text()
    added = re.findall(r"^\+([^#\n]+)", readme.split("```diff")[-1].split("```")[0], re.MULTILINE)
    marked = re.findall(r"^(.*)# thinwire, line \d$", program, re.MULTILINE)
    assert [line.strip() for line in marked] == [line.strip() for line in added]


def test_ddp_is_extrapolated_from_its_start_and_its_later_steps(run) -> None:
    unshaped = measured(run, 130, {run.BEFORE: 20, "loss in step 10": 115})
    few = measured(run, 999, {run.BEFORE: 7, "loss in step 1": 97, "loss in step 3": 177})
    assert run.extrapolated(unshaped, few, 10) == (20 + 90 + 9 * 40 + 15, 40)


def test_a_point_of_the_picture_is_the_mean_loss_of_its_steps_and_the_cost_after_them(run) -> None:
    hosts = [
        {"lines": {
            f"loss in step {n}":
                {"value": n + rank, "seconds": n + rank, "link": [[n, 0], [9 * n, 0]]}
            for n in range(1, 11)
        }}
        for rank in range(2)
    ]  # fmt: skip
    assert run.curve("DDP", run.Run(hosts, 0), 10) == run.Curve("DDP", [5, 10], [72, 90], [9, 11])


def test_hosts_that_end_with_different_models_are_an_error(run) -> None:
    with pytest.raises(ThinwireError, match=r"is 2\.0 on host 0 and 2\.1 on host 1"):
        measured(run, 1, {run.AFTER: 1}, (2.0, 2.1)).value(run.AFTER)


@pytest.mark.parametrize(
    ("missing", "options", "error"),
    [
        ("root", (), "network namespaces need root on Linux"),
        ("ip", (), "ip is not installed; apt-get install iproute2"),
        ("tc", (), "tc is not installed; apt-get install iproute2"),
        ("transformers", (), "transformers is not installed; in a clone: pip install -e '.[hf]'"),
        ("matplotlib", (), "matplotlib is not installed; in a clone: pip install -e '.[report]'"),
        (None, (), "has no config.json"),
        (None, ("--steps", "2"), "--steps 2 is too few; give at least 3"),
        (None, ("--rate", "fast"), "write 100mbit"),
    ],
)
def test_what_is_missing_is_named_in_one_line(
    run, monkeypatch, capsys, tmp_path, missing, options, error
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: int(missing == "root"))
    monkeypatch.setattr("shutil.which", lambda tool: None if tool == missing else tool)
    monkeypatch.setattr(run, "find_spec", lambda name: None if name == missing else name)
    results = tmp_path / "R.md"
    given = ["--model", str(tmp_path), "--results", str(results), *options]
    monkeypatch.setattr(sys, "argv", ["run.py", *given])
    assert run.main() == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert error in line
    assert not results.exists()


@needs_root
@pytest.mark.exhaustive
@pytest.mark.network
def test_one_command_prints_loss_seconds_memory_and_bytes_of_both(model, tmp_path) -> None:
    results = tmp_path / "R.md"
    options = "--model", model, "--steps", 32, "--tokens", 32, "--rate", "20mbit"
    with popen(RECIPE / "run.py", *options, "--results", results) as process:
        out, err = process.communicate(timeout=600)
    assert process.returncode == 0, err
    assert out == results.read_text()
    assert "](R.png)" in out
    assert (tmp_path / "R.png").read_bytes().startswith(b"\x89PNG")
    rows = {row[0]: row[1:] for row in re.findall(r"^\| (.+?) \| (.+?) \| (.+?) \|", out, re.M)}

    def numbers(row: str) -> list[float]:
        return [float(cell.split()[0]) for cell in rows[row]]

    before, after = numbers("held-out loss before"), numbers("held-out loss after")
    assert before[0] == before[1]
    assert max(after) < before[0] - 0.3
    # DDP sends the model's 0.94 MB at its start, and as much in each of 32 steps.
    ours, ddp = numbers("bytes on the busiest link")
    assert 33 * 0.94 < ddp < 1.058 * 33 * 0.94
    assert 0 < ours < ddp / 30
    assert ["extrapolated" in cell for cell in rows["seconds"]] == [False, True]
    assert numbers("seconds")[1] > 8 * ddp / 20
    assert all(0.1 < GB < 2 for GB in numbers("peak memory"))
    assert left_behind(process.pid, model) == NOTHING


@needs_root
@pytest.mark.exhaustive
@pytest.mark.network
def test_ctrl_c_removes_both_hosts(model, tmp_path) -> None:
    results = tmp_path / "R.md"
    options = "--model", model, "--steps", 100_000, "--tokens", 32, "--results", results
    with popen(RECIPE / "run.py", *options, start_new_session=True) as process:
        assert any("loss in step 1:" in line for line in process.stderr)
        assert left_behind(process.pid, model)["namespaces"] == 3
        os.killpg(process.pid, signal.SIGINT)
        _, err = process.communicate(timeout=30)
    assert process.returncode == 130
    assert err.endswith("two_hosts: interrupted; both hosts are removed\n")
    assert not results.exists()
    assert left_behind(process.pid, model) == NOTHING
