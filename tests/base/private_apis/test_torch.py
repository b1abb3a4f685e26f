"""Without one of its private names, torch gets an error that names it, or a slower way."""

from __future__ import annotations

import sys
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

import thinwire as tw
from thinwire.base.private_apis import torch as internals


def names(what: str) -> Any:
    return pytest.raises(tw.ConfigError, match=rf"torch 2\.\S+ has no \S*{what}, so .*pip install")


def test_this_torch_has_the_names_that_are_only_warned_of(caplog) -> None:
    model = nn.Linear(2, 1)
    assert not internals.set_handles_scaling(torch.optim.SGD(model.parameters(), lr=0.1), True)
    assert not internals.ignored_by_ddp(model)
    assert hasattr(dist.ProcessGroup, "_get_sequence_number_for_group")
    assert all(hasattr(torch, f"_foreach_{name}_") for name in ("copy", "sub", "zero"))
    assert internals._exists(internals.COMPILER)
    assert caplog.text == ""


def test_without_foreach_tensors_are_done_one_by_one(monkeypatch, caplog) -> None:
    for name in ("copy", "sub", "zero"):
        monkeypatch.delattr(torch, f"_foreach_{name}_")
    held = [torch.zeros(2), torch.zeros(1)]
    internals.copy_each(held, [torch.tensor([3.0, 4.0]), torch.tensor([5.0])])
    internals.subtract_each(held, [torch.ones(2), torch.ones(1)])
    assert torch.cat(held).tolist() == [2, 3, 4]
    internals.zero_each(held)
    internals.zero_each(held)
    assert torch.cat(held).tolist() == [0, 0, 0]
    assert len(caplog.records) == 3
    assert "has no _foreach_zero_, so rounds on a GPU" in caplog.text


@pytest.mark.parametrize("name", ["copy_", "sub_"])
def test_no_foreach_call_mixes_dtypes(monkeypatch, name: str) -> None:
    calls, real = [], getattr(torch, f"_foreach_{name}")

    def recorded(*lists):
        calls.append([{t.dtype for t in each} for each in lists])
        real(*lists)

    monkeypatch.setattr(torch, f"_foreach_{name}", recorded)
    held = [torch.zeros(2, dtype=t) for t in (torch.float32, torch.bfloat16, torch.float32)]
    each = internals.copy_each if name == "copy_" else internals.subtract_each
    each(held, [torch.full((2,), float(n)) for n in (1, 2, 3)])
    assert [abs(float(t[0])) for t in held] == [1, 2, 3]
    assert calls == [[{torch.float32}, {torch.float32}], [{torch.bfloat16}, {torch.float32}]]


@pytest.mark.parametrize(
    ("use", "name"),
    [
        (internals.version_of, "_version"),
        (internals.own_buffers, "_buffers"),
        (internals.saved_buffers, "_non_persistent_buffers_set"),
        (internals.own_modules, "_modules"),
        (internals.gloo_options, "_get_backend"),
    ],
)
def test_an_object_without_its_private_attribute_is_refused(use, name: str) -> None:
    with names(name):
        use(SimpleNamespace())


def test_a_module_under_construction_is_told_from_a_torch_without_parameters(monkeypatch) -> None:
    assert internals.own_parameters(nn.Linear.__new__(nn.Linear)) == {}
    monkeypatch.setattr(internals, "nn", SimpleNamespace(Module=SimpleNamespace))
    with names("_parameters"):
        internals.own_parameters(SimpleNamespace())


@pytest.mark.parametrize(
    "name", ["_register_state_dict_hook", "_register_load_state_dict_pre_hook"]
)
def test_localsgd_refuses_a_torch_without_hooks_for_the_state(monkeypatch, name: str) -> None:
    model = nn.Linear(2, 1)
    monkeypatch.delattr(nn.Module, name)
    with names(name):
        tw.LocalSGD(model, torch.optim.SGD(model.parameters(), lr=0.1))


@pytest.mark.parametrize(
    ("name", "use"),
    [
        ("_get_default_store", internals.default_store),
        ("_world", lambda: internals.is_known(None)),
        ("_world", lambda: internals.store_of(None)),
    ],
)
def test_a_store_that_cannot_be_reached_is_named(monkeypatch, name: str, use) -> None:
    monkeypatch.delattr(dist.distributed_c10d, name)
    with names(name):
        use()


@pytest.mark.parametrize(
    ("utils", "name"), [(None, "_utils"), (SimpleNamespace(), "and_global_offset")]
)
def test_a_sharded_model_is_refused_without_the_offsets(monkeypatch, utils, name: str) -> None:
    monkeypatch.setattr(internals, "module_of_dtensor", lambda: torch)
    monkeypatch.setitem(sys.modules, "torch._utils", utils)
    with names(name):
        internals.local_shape_and_offset((4,), None, ())


def test_a_group_that_counts_no_collectives_is_warned_of(monkeypatch, caplog) -> None:
    monkeypatch.setattr(internals, "dist", SimpleNamespace(group=SimpleNamespace(WORLD=object())))
    assert internals.collectives() == 0
    assert "has no ProcessGroup._get_sequence_number_for_group" in caplog.text


def test_a_scaler_that_would_skip_steps_is_warned_of(monkeypatch, caplog) -> None:
    monkeypatch.setattr(torch.amp, "GradScaler", type("GradScaler", (), {"step": lambda: None}))
    model = nn.Linear(2, 1)
    tw.attach(model, torch.optim.SGD(model.parameters(), lr=0.1)).detach()
    assert "has no _step_supports_amp_scaling, so a GradScaler may skip" in caplog.text


def test_a_ddp_that_ignores_tensors_by_another_name_is_warned_of(monkeypatch, caplog) -> None:
    monkeypatch.setattr(nn.parallel, "DistributedDataParallel", type("DDP", (), {}))
    assert internals.ignored_by_ddp(nn.Linear(2, 1)) == ()
    assert "has no _ddp_params_and_buffers_to_ignore" in caplog.text


def test_a_compiler_under_another_name_is_assumed_to_be_in_use(monkeypatch) -> None:
    monkeypatch.setattr(internals, "COMPILER", "torch._renamed")
    assert internals.may_compile()


def test_a_loader_whose_workers_cannot_be_dropped_is_refused() -> None:
    loader = DataLoader(range(4), num_workers=1, persistent_workers=True)
    del loader._iterator
    with names("_iterator"):
        tw.ResumableLoader(loader)


def test_a_checkpoint_loader_with_other_variables_is_warned_of(caplog) -> None:
    module = {"__name__": "torch.distributed.checkpoint.state_dict_loader"}
    frame = SimpleNamespace(f_globals=module, f_locals={"storage_reader": 1, "key": "rounds"})
    assert internals.loading_checkpoint(frame) == (1, "rounds")
    frame.f_locals = {"reader": 1, "key": "rounds"}
    assert internals.loading_checkpoint(frame) is None
    assert "has no variable storage_reader" in caplog.text
