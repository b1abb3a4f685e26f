"""Compares the class and the hyperparameters of the machines' optimizers at their first step."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import count
from numbers import Real
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from thinwire.base.text import one_line
from thinwire.base.warning import log_warning
from thinwire.local_steps.worker.held import steps_taken
from thinwire.script.checks.bases import BaseCheck, bases_beside
from thinwire.script.checks.board import Noticeboard, PostedCheck, RankBoard
from thinwire.script.in_step import Peers
from thinwire.trainers.attach import PluggedIn

NOT_COMPARED = ("params", "param_names", "foreach", "fused", "capturable", "differentiable")
"""The keys of a parameter group that are not hyperparameters, or may depend on the hardware."""
MAX_VALUE = 100
"""The maximum number of characters with which a value is logged."""
_PLUGGED_IN = count()


def settings_of(optimizer: Optimizer) -> dict[str, str]:
    """Returns each setting of an optimizer, with the values that its groups have.

    Example:
        >>> import torch
        >>> found = settings_of(torch.optim.Adam([torch.ones(1)], lr=0.1))
        >>> found["the class"], found["lr"], found["betas"]
        ('Adam', '0.1', '(0.9, 0.999)')
    """
    values: dict[str, list[str]] = {"the class": [type(optimizer).__name__]}
    for group in optimizer.param_groups:
        for name, value in group.items():
            if name not in NOT_COMPARED and (text := _as_text(value)):
                values.setdefault(str(name), []).append(text)
    if "initial_lr" in values:  # The current rate depends on the length of a machine's warm-up.
        values["lr"] = values.pop("initial_lr")
    return {name: "/".join(dict.fromkeys(texts)) for name, texts in values.items()}


def _as_text(value: Any) -> str:
    if isinstance(value, Tensor) and value.numel() == 1:
        value = value.item()
    if isinstance(value, bool):
        return str(value)
    if isinstance(value, Real):
        return f"{float(value):.5g}"
    if isinstance(value, tuple | list) and len(value) <= 4:
        return f"({', '.join(map(_as_text, value))})"
    return ""


class SettingsCheck(PostedCheck):
    """Posts the settings of one optimizer, and warns if another machine's settings differ.

    Args:
        board: the board that is shared with the other machines.
        number: the optimizer's index, which is the same on all machines.
        settings: the optimizer's settings, as returned by `settings_of`.
    """

    def __init__(self, board: Noticeboard, number: int, settings: Mapping[str, str]) -> None:
        super().__init__(board, f"optimizer-{number}", json.dumps(settings))
        self._settings = settings

    def _warn_if_different(self, member: int, text: str) -> bool:
        if differences := self._differences(text):
            log_warning(
                "machines-differ",
                "the optimizers of %ss %d and %d have different settings: %s. They train one "
                "model, so the result matches neither's settings. Give both the same "
                "hyperparameters. If a search samples them, seed its sampler, as in "
                "optuna.samplers.TPESampler(seed=0)",
                self._board.noun, self._board.member, member, "; ".join(differences),
            )  # fmt: skip
        return bool(differences)

    def _differences(self, text: str) -> list[str]:
        with suppress(ValueError, AttributeError):
            peer_settings = json.loads(text)
            # Another version of torch may have other settings.
            return [
                f"{name} is {one_line(value, MAX_VALUE)} and "
                f"{one_line(str(peer_settings[name]), MAX_VALUE)}"
                for name, value in self._settings.items()
                if peer_settings.get(name, value) != value
            ]
        return []


def post_checks(
    board: Noticeboard,
    number: int,
    optimizer: Optimizer,
    models: Sequence[nn.Module],
    resumes: bool,
) -> list[PostedCheck]:
    """Posts an optimizer's settings and weight fingerprints, for comparison at its first step."""
    checks: list[PostedCheck] = []
    if not resumes:
        checks.append(SettingsCheck(board, number, settings_of(optimizer)))
    if bases := bases_beside(optimizer, models, resumes):
        checks.append(BaseCheck(board, number, bases))
    return checks


def check_plug_in(rounds: object) -> None:
    """Compares the settings of a trainer's new optimizer in DDP mode, after its first round."""
    if not (
        isinstance(rounds, PluggedIn) and rounds.worker.members.fixed and dist.is_initialized()
    ):
        return
    number = next(_PLUGGED_IN)
    board = RankBoard(Peers(dist.group.WORLD, "trainer"))
    trained = rounds.worker.given
    models = [trained] if isinstance(trained, nn.Module) else []
    for check in post_checks(board, number, rounds.inner, models, steps_taken(rounds.inner) > 0):
        rounds.runner.on_applied.append(check.compare)
