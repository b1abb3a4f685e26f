"""A wrong argument is answered with the right ones."""

from __future__ import annotations

from inspect import signature

import pytest
import torch

import thinwire as tw


def made() -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    model = torch.nn.Linear(4, 1)
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


@pytest.mark.parametrize(
    ("settings", "answer"),
    [
        ({"exchange": "gather"}, r"exchange is 'gather'; write Gather\(\)"),
        ({"exchange": tw.Ring}, r"write Ring\(\)"),
        ({"exchange": "bus"}, "give one of AllReduce, Asynchronous, Auto, Choco"),
        ({"compressor": "top_k"}, r"write TopK\(\)"),
        ({"outer": "nesterov"}, r"write Nesterov\(\)"),
        ({"group": "gloo"}, "group is 'gloo'; give a process group"),
    ],
)
def test_a_name_in_the_place_of_a_setting_is_answered_with_the_setting(settings, answer) -> None:
    with pytest.raises(tw.ConfigError, match=answer):
        tw.LocalSGD(*made(), **settings)


@pytest.mark.parametrize(
    ("call", "answer"),
    [
        (lambda: tw.LocalSGD(*made(), exchang=1), "did you mean exchange?"),
        (lambda: tw.attach(*made(), exchang=1), "did you mean exchange?"),
        (lambda: tw.LocalSGD(*made(), tw.local_sgd()), "a preset with two stars"),
        (lambda: tw.QSGD(bit=4), "did you mean bits?"),
    ],
)
def test_an_argument_that_does_not_exist_is_answered_with_those_that_do(call, answer) -> None:
    with pytest.raises(TypeError, match=answer):
        call()


def test_model_and_optimizer_that_changed_places_are_named() -> None:
    model, inner = made()
    with pytest.raises(tw.ConfigError, match=r"write LocalSGD\(model, optimizer"):
        tw.LocalSGD(inner, model)


def test_editors_show_the_fields_of_a_setting() -> None:
    assert list(signature(tw.QSGD).parameters)[:2] == ["levels", "bits"]


def test_a_public_name_in_another_case_is_found() -> None:
    with pytest.raises(AttributeError, match="did you mean TopK"):
        tw.Topk  # noqa: B018
