"""The result of a first step tells another training from another precision."""

import json
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from thinwire.errors import ConfigError
from thinwire.local_steps.worker.fingerprints import fingerprints_of, may_be_same
from thinwire.script.join_mode.process import recipe
from thinwire.script.join_mode.process.first_result import FirstLoss, FirstResult


def result_of(dtype=None, prepare=lambda x: x, seed=0, scale=1.0, scaler=None) -> FirstResult:
    torch.manual_seed(0)
    layer = nn.TransformerEncoderLayer(32, 4, 64, dropout=0.0)
    model = nn.Sequential(nn.TransformerEncoder(layer, 12, enable_nested_tensor=False))
    model.append(nn.Linear(32, 10))
    x = torch.randn(16, 32)
    y = torch.randint(10, (16,))
    torch.manual_seed(seed)
    with torch.autocast("cpu", dtype, enabled=dtype is not None):
        loss = scale * nn.functional.cross_entropy(model(prepare(x)), y)
    first_loss = FirstLoss.of(loss, scaler)
    loss.backward()
    if scaler is not None:
        scaler.load_state_dict(scaler.state_dict() | {"scale": 0.5})
    return FirstResult.of(torch.optim.SGD(model.parameters()), [model], 0, 1, first_loss)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_half_precision_is_no_difference(dtype) -> None:
    exact = result_of()
    rounded = result_of(dtype)
    assert rounded != exact
    assert (rounded.why_incomparable(exact), rounded.difference(exact)) == ("", "")


def test_other_inputs_are_found_although_the_loss_is_about_the_same() -> None:
    assert "different directions" in result_of(prepare=lambda x: x.flip(1)).difference(result_of())


def test_another_loss_is_named() -> None:
    assert "the loss is" in result_of(scale=2.0).difference(result_of())


def test_other_random_numbers_are_no_evidence() -> None:
    assert "different random numbers" in result_of(seed=1).why_incomparable(result_of())


def test_the_gradients_after_an_overflow_are_no_evidence() -> None:
    scaler = torch.amp.GradScaler("cpu", init_scale=1.0)
    assert result_of(prepare=lambda x: x.flip(1), scaler=scaler).difference(result_of()) == ""


def test_the_scripts_own_generator_counts_among_the_random_numbers() -> None:
    def with_noise(seed):
        generator = torch.Generator().manual_seed(seed)
        return result_of(prepare=lambda x: x + torch.randn(x.shape, generator=generator))

    assert with_noise(1).why_incomparable(with_noise(1)) == ""
    assert "different random numbers" in with_noise(1).why_incomparable(with_noise(2))


def test_a_frozen_weight_that_a_library_has_emptied_matches_any() -> None:
    model = nn.Linear(4, 4).requires_grad_(False)
    whole = fingerprints_of(model, ())["weight"]
    model.weight.data = torch.empty(0)
    assert may_be_same(whole, fingerprints_of(model, ())["weight"])


def test_another_teacher_is_refused_unless_chance_may_explain_it(monkeypatch) -> None:
    warned = []
    monkeypatch.setattr(recipe, "warn_once", lambda name, _: warned.append(name))
    result = result_of()

    def with_teacher(changed: int, dtype=torch.float32, **fields) -> recipe.TrainingRecipe:
        teacher = nn.ParameterList(torch.full([8], 0.3 + (n < changed)) for n in range(8))
        found = fingerprints_of(teacher.to(dtype), ())
        bases = {f"Teacher.{name}": [value] for name, value in found.items()}
        return recipe.TrainingRecipe(
            {}, [], first_results=(result._replace(bases=bases, **fields),)
        )

    def compare(other: recipe.TrainingRecipe) -> None:
        recipe._compare(with_teacher(0), SimpleNamespace(is_numbered=False), 1, other)

    with pytest.raises(ConfigError, match=r"differ from machine 1's, first Teacher\.0"):
        compare(with_teacher(8))
    compare(with_teacher(0, torch.bfloat16))
    stored_without_bases = FirstResult(*json.loads(json.dumps(result[:-1])))
    compare(recipe.TrainingRecipe({}, [], first_results=(stored_without_bases,)))
    assert not warned
    compare(with_teacher(1))
    compare(with_teacher(8, seed=result.seed + 1))
    assert warned == ["different-weights"] * 2
