"""A trainer or a torchft without one of its private names gets an error or a warning."""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.base.private_apis import lightning, torchft, transformers
from thinwire.huggingface import ThinwireCallback


class Trainer:
    """Calls its callback as Hugging Face's does, up to the checks of private names."""

    def __init__(self, callback: object, *has: str) -> None:
        self.callback_handler = SimpleNamespace(callbacks=[callback])
        vars(self).update(dict.fromkeys(has))

    def train(self, call: Any, resume_from_checkpoint: Any = None) -> Any:
        return self.loop(call, "runs/checkpoint-4")

    def loop(self, call: Any, renamed: str) -> Any:
        return call()


def begin(callback: ThinwireCallback, step: int) -> None:
    state = SimpleNamespace(global_step=step)
    callback.on_train_begin(None, state, None, model=object(), optimizer=object())


@pytest.mark.parametrize("given", [None, True])
def test_a_resume_whose_checkpoint_is_not_found_never_becomes_a_fresh_start(given) -> None:
    callback = ThinwireCallback()
    with pytest.raises(tw.ConfigError, match=r"transformers .*variable resume_from_checkpoint"):
        Trainer(callback).train(lambda: begin(callback, 4), given)


def test_the_checkpoint_is_found_in_an_outer_method_if_an_inner_one_renames_it() -> None:
    trainer = Trainer(callback := object())
    found = trainer.train(lambda: transformers.resumed_checkpoint(callback), Path("runs", "a"))
    assert found == str(Path("runs", "a"))
    assert trainer.train(lambda: transformers.calling_trainer(callback)) is trainer


def test_a_callback_without_a_trainer_is_told_where_it_belongs() -> None:
    with pytest.raises(tw.ConfigError, match=r"must be passed to transformers\.Trainer\(callbacks"):
        begin(ThinwireCallback(), 0)


@pytest.mark.parametrize(
    ("has", "lacks"),
    [("_save_checkpoint", "_get_output_dir"), ("_get_output_dir", "_save_checkpoint")],
)
def test_a_trainer_that_could_not_save_the_rounds_is_refused_at_its_start(has, lacks) -> None:
    callback = ThinwireCallback()
    with pytest.raises(tw.ConfigError, match=f"has no Trainer.{lacks}, so thinwire cannot save"):
        Trainer(callback, has).train(lambda: begin(callback, 0))


def test_a_trainer_that_cannot_be_kept_from_sending_or_miscounting_is_warned_of(caplog) -> None:
    transformers.around_wrap_model(SimpleNamespace(), print)
    transformers.count_as_logged(SimpleNamespace(), 0)
    assert len(caplog.records) == 1
    transformers.count_as_logged(SimpleNamespace(), 3)
    assert "has no Trainer._wrap_model, so rank 0 sends" in caplog.text
    assert "has no Trainer._globalstep_last_logged" in caplog.text


@pytest.mark.parametrize("name", ["_optimizers", "_dataloaders", "_schedulers", "_custom_objects"])
def test_an_accelerator_without_one_of_its_lists_is_refused_at_attach(monkeypatch, name) -> None:
    model = nn.Linear(2, 1)
    inner, kind = torch.optim.SGD(model.parameters(), lr=0.1), type("Accelerator", (), {})
    accelerator = kind()
    accelerator._optimizers = [SimpleNamespace(optimizer=inner)]
    accelerator._dataloaders = accelerator._schedulers = accelerator._custom_objects = []
    delattr(accelerator, name)
    library = SimpleNamespace(Accelerator=kind, __version__="9.0")
    monkeypatch.setitem(sys.modules, "accelerate", library)
    with pytest.raises(tw.ConfigError, match=rf"accelerate 9\.0 has no Accelerator\.{name}, so"):
        tw.attach(model, inner)


def lightning_trainer(monkeypatch, version: str, *callbacks: object) -> Any:
    """Returns a trainer of that version that has no private name but its handler of SIGTERM."""
    monkeypatch.delitem(sys.modules, "pytorch_lightning", raising=False)
    monkeypatch.setitem(sys.modules, "lightning", SimpleNamespace(__version__=version))
    return SimpleNamespace(
        fit_loop=SimpleNamespace(epoch_loop=SimpleNamespace()),
        callbacks=callbacks,
        _signal_connector=SimpleNamespace(_sigterm_notifier_fn=None, received_sigterm=False),
    )


def test_a_lightning_without_what_training_needs_is_refused(monkeypatch) -> None:
    trainer = lightning_trainer(monkeypatch, "3.0.0")
    with pytest.raises(tw.ConfigError, match=r"lightning 3\.0\.0 has no .*_batches_that_stepped"):
        lightning.batches_that_stepped(trainer)
    with pytest.raises(tw.ConfigError, match=r"has no .*_get_process_group_backend"):
        lightning.backend_and_timeout(SimpleNamespace())
    with pytest.raises(tw.ConfigError, match=r"has no .*_timeout"):
        lightning.backend_and_timeout(SimpleNamespace(_get_process_group_backend=str))


def test_only_weight_averaging_needs_to_know_of_skipped_backward_passes(monkeypatch) -> None:
    assert not lightning.skips_backward(lightning_trainer(monkeypatch, "3.0.0", object()))
    averaging = type("StochasticWeightAveraging", (), {})()
    with pytest.raises(tw.ConfigError, match=r"has no fit_loop\._skip_backward"):
        lightning.skips_backward(lightning_trainer(monkeypatch, "3.0.0", averaging))


def test_lightning_keeps_its_own_handling_of_sigterm_with_a_warning(monkeypatch, caplog) -> None:
    assert lightning.can_replace_sigterm(lightning_trainer(monkeypatch, "2.4.0"))
    assert caplog.text == ""
    trainer = lightning_trainer(monkeypatch, "2.10.0")
    assert not lightning.can_replace_sigterm(trainer)
    assert "has no epoch_loop._broadcast_sigterm_tensor" in caplog.text
    del trainer._signal_connector
    assert not lightning.can_replace_sigterm(trainer)
    assert "has no Trainer._signal_connector" in caplog.text


def test_a_lightning_that_may_send_its_whole_model_is_warned_of(caplog) -> None:
    lightning.check_sync_module(SimpleNamespace())
    assert "has no ddp._sync_module_states" in caplog.text


def test_a_manager_without_an_executor_is_warned_of(caplog) -> None:
    torchft.set_executor(manager := SimpleNamespace(_executor=1), 2)
    assert (manager._executor, caplog.text) == (2, "")
    torchft.set_executor(SimpleNamespace(), 2)
    assert "has no Manager._executor, so a worker" in caplog.text
