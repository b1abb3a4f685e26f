"""A thread that works on a rank's card opens no CUDA context on card 0."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from typing import Any
from unittest import mock

import pytest
import torch

from thinwire.base import host
from thinwire.base.streams import StreamLock

OWN = torch.device("cuda", 3)


@pytest.fixture
def selected(monkeypatch: pytest.MonkeyPatch) -> set[int]:
    """Puts four cards below torch's own context for streams; returns those that were selected."""
    thread, cards = threading.local(), set()
    default = [mock.Mock(device=torch.device("cuda", n)) for n in range(4)]
    current = [*default[:3], mock.Mock(device=OWN)]

    def select(device: torch.device) -> None:
        thread.card = device.index
        cards.add(device.index)

    def index(device: Any = None, *_: Any) -> int:
        return getattr(thread, "card", 0) if device is None else getattr(device, "index", device)

    stand_ins = {
        "is_initialized": lambda: True, "device_count": lambda: 4, "Event": mock.Mock(),
        "Stream": lambda device, priority: mock.Mock(device=device),
        "current_stream": lambda device: current[index(device)],
        "default_stream": lambda device: default[index(device)],
        "set_device": select, "set_stream": lambda stream: select(stream.device),
        "device": nullcontext, "current_device": index, "_get_device_index": lambda *_: index(),
    }  # fmt: skip
    for name, stand_in in stand_ins.items():
        monkeypatch.setattr(torch.cuda, name, stand_in)
    return cards


@pytest.mark.parametrize(
    ("made", "cards"),
    [
        (lambda: StreamLock().second_stream(OWN, []), {3}),
        (host.streams, {3}),
        (lambda: lambda: torch.cuda.stream(torch.cuda.current_stream(OWN)), {0, 3}),
    ],
    ids=["a round's own stream", "the script's side stream", "torch's context alone"],
)
def test_only_the_ranks_own_card_is_selected(selected: set[int], made: Any, cards: set[int]):
    def work(context: Any) -> None:
        with context():
            pass

    with ThreadPoolExecutor(1) as thread:
        thread.submit(work, made()).result()
    assert selected == cards
