"""`thinwire doctor --gpu`: each part runs under Triton's interpreter, and none ends the others."""

from __future__ import annotations

import json
import os
import time
from typing import Any

import pytest
import torch

from thinwire.cli import main
from thinwire.cli.dev import gpu
from thinwire.cli.dev.gpu import PARTS, Part, parts, speed

pytest.importorskip("triton", minversion="3.6")
SMALL = {"device": "cpu", "small": True}


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a device")
def test_without_a_gpu_it_says_so_and_ends_with_0(capsys, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit) as stop:
        main(["doctor", "--gpu"])
    assert not stop.value.code
    assert "no CUDA device that torch can use" in capsys.readouterr().out
    assert not list(tmp_path.iterdir())


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", [part.name for part in PARTS[:-1] if part.N == 1])
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_a_part_runs_and_finds_nothing_wrong_here(name: str) -> None:
    rows: list[dict[str, Any]] = []
    run = speed.speed if name == "speed" else getattr(parts, name)
    run(0, 1, SMALL, lambda event, **row: rows.append(row))
    assert rows
    assert [row for row in rows if not row["ok"]] == []


@pytest.mark.network
@pytest.mark.exhaustive
def test_parts_of_two_ranks_end_in_equal_bits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(os.environ, "TRITON_INTERPRET", "1")
    rounds_of_rows = {
        "steps": [None] * 4,
        "hook": [None] * 4,
        "mixed": [None] * 2,
        "overlap": [None] * 2,
        "full_card": [None] * 3,  # Rank 0 reports its memory, and each rank its end.
        "rounds": ["0", "1", "settled"],
    }
    for part in PARTS:
        if part.name in rounds_of_rows:
            found = gpu.run(part, SMALL, 400)
            assert found["ok"], found
            assert [row.get("round") for row in found["rows"]] == rounds_of_rows[part.name]


def hangs(rank: int, N: int, args: dict[str, Any], say: Any) -> None:
    say("row", ok=True)
    time.sleep(60)


def lies(rank: int, N: int, args: dict[str, Any], say: Any) -> None:
    say("row", ok=False, fault="topk gives other bits")
    say("row", ok=True, name="a|b")


def parts_in_this_process(monkeypatch: pytest.MonkeyPatch, *given: Part) -> None:
    monkeypatch.setattr(gpu, "PARTS", given)
    monkeypatch.setattr(
        Part,
        "target",
        property(lambda self: f"tests.cli.dev.gpu.test_gpu:{self.name}"),
        raising=True,
    )


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.usefixtures("forked_ranks")
def test_what_fails_or_hangs_is_told_and_the_others_go_on(monkeypatch, tmp_path, capsys) -> None:
    from thinwire.cli import doctor
    from thinwire.cli.output import bars

    parts_in_this_process(monkeypatch, Part("hangs", "A", 12), Part("lies", "B", 30))
    monkeypatch.setattr(doctor, "cuda", lambda: "a card")
    monkeypatch.setattr(gpu, "about", lambda: {"card": "a card"})
    assert doctor.examine_gpu(tmp_path / "found.json") == 1
    with bars():
        pass
    said = capsys.readouterr().out
    assert "hangs, lies FAILED" in said
    found = json.loads((tmp_path / "found.json").read_text())
    assert [part["fault"] for part in found["results"]] == [
        "not done after 12 s", "topk gives other bits"
    ]  # fmt: skip
    page = (tmp_path / "found.md").read_text()
    assert "## B\n\nFAILED: topk gives other bits" in page
    assert "| yes |  | a\\|b |" in page
    assert len(found["results"][0]["rows"]) == 1
