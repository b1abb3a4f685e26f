"""A trainer whose version lacks what rounds need is answered with that version and the way out."""

from __future__ import annotations

import sys
from types import ModuleType, SimpleNamespace

import pytest

import thinwire as tw
from thinwire.huggingface import ThinwireCallback
from thinwire.trainers import lightning


def test_a_lightning_without_a_hook_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    package, strategies = ModuleType("lightning.pytorch"), ModuleType("strategies")
    package.__version__ = "1.9.5"
    hooks = {name: None for name in lightning.NEEDED if name != "remove_checkpoint"}
    strategies.DDPStrategy = type("DDPStrategy", (), hooks)
    monkeypatch.setitem(sys.modules, "lightning", ModuleType("lightning"))
    monkeypatch.setitem(sys.modules, "lightning.pytorch", package)
    monkeypatch.setitem(sys.modules, "lightning.pytorch.strategies", strategies)
    monkeypatch.delitem(vars(lightning), "ThinwireStrategy", raising=False)
    with pytest.raises(
        tw.ConfigError, match=r"lightning.pytorch 1\.9\.5 has no .*remove_checkpoint"
    ):
        lightning.__getattr__("ThinwireStrategy")


def test_a_transformers_that_shows_no_optimizer_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "transformers", SimpleNamespace(__version__="3.1.0"))
    with pytest.raises(tw.ConfigError, match=r"transformers 3\.1\.0 passes .* no optimizer"):
        ThinwireCallback(**tw.qsparse_local_sgd()).on_train_begin(None, None, None, model=1)
