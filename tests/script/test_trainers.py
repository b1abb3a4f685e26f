"""Under `thinwire run`, trainers and compiled models train with rounds."""

from __future__ import annotations

import importlib.util
from typing import Any

import pytest
import torch

from tests.script.ddp_runs import two_machines, two_ranks

THERE = all(importlib.util.find_spec(name) for name in ("transformers", "lightning"))
pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.network,
    pytest.mark.xdist_group("ddp trainers"),
    pytest.mark.skipif(not THERE, reason="no transformers, or no lightning"),
]


LONGER = ["late", "ddp", "machines"]


@pytest.fixture(scope="module", params=["auto", *LONGER])
def ran(request, tmp_path_factory: pytest.TempPathFactory) -> tuple[str, list[dict[str, Any]]]:
    folder = tmp_path_factory.mktemp(request.param)
    if request.param == "machines":
        return request.param, two_machines("trainer_scripts.py", folder)
    return request.param, two_ranks("trainer_scripts.py", folder, request.param)


@pytest.mark.parametrize("name", ["accelerate", "huggingface", "lightning", "fabric", "compiled"])
def test_ranks_end_with_one_model_and_only_ddp_sends_gradients(ran, name: str) -> None:
    way, (first, *between, second) = ran
    for key in ("saved", "gradient") if between else ():
        assert torch.equal(first[name][key], between[0][name][key])
    assert torch.equal(first[name]["saved"], second[name]["saved"])
    assert torch.equal(first[name]["gradient"], second[name]["gradient"]) == (way == "ddp")
    assert first[name].get("resumed", True)


def test_trainers_get_their_plug_in(ran) -> None:
    way, ranks = ran
    first = ranks[0]
    found = first["huggingface"]["files"], first["lightning"]["strategy"]
    plugged = [f"thinwire-{rank}.pt" for rank in range(len(ranks))], "ThinwireStrategy"
    assert found == (([], "DDPStrategy") if way == "ddp" else plugged)


def test_a_model_is_compiled_once_for_training_and_once_for_evaluation(ran) -> None:
    way, (first, *_) = ran
    inside, outside = first["compiled"]["found"]
    assert inside == (2, True)
    # Behind torch's own DDP the compiler leaves a plain Sequential alone, so also in a machine.
    assert way == "ddp" or outside == (1 if way == "machines" else 2, True)
