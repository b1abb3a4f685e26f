"""What a worker chooses from the free memory of its card; sizes are bytes for a parameter."""

from __future__ import annotations

import gc

import pytest
import torch

import thinwire as tw

pytest.importorskip("triton", minversion="3.6")
from tests.integration.groups.room_jobs import D, Script, card_with
from thinwire.local_steps.runtime.consistency import fingerprint
from thinwire.local_steps.runtime.pacer import Times

pytestmark = pytest.mark.slow


def trained(fake, steps: int = 2, **settings) -> tuple[Script, tw.LocalSGD]:
    own = Script(fake, 0)
    optimizer = tw.LocalSGD(own.model, own.inner, **tw.isoloco("auto") | settings)
    own.train(optimizer, range(steps))
    optimizer.sync()
    return own, optimizer


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("free", "settings", "chosen"),
    [
        (30, {}, "cuda float32"),
        (22, {}, "cuda bfloat16"),
        (16, {}, "cuda float32 waits"),
        (13, {}, "cuda bfloat16 waits"),
        (4, {}, "cpu float32"),
        (22, {"residual": "float32"}, "cuda float32 waits"),
        (4, {"residual": "bfloat16"}, "cpu bfloat16"),
        (30, {"outer_on": "cpu"}, "cpu float32"),
        (9, {"outer_on": "model"}, "cuda bfloat16 waits"),
        (16, {"H": 4, "late": 2}, "cpu float32"),
    ],
)
def test_it_takes_the_best_that_fits_and_keeps_what_was_set(free, settings, chosen, monkeypatch):
    with card_with(free) as fake:
        own, optimizer = trained(fake, **settings)
        worker, pacer = optimizer.worker, optimizer.runner.pacer
        assert own.found(worker)["chosen"] == chosen
        monkeypatch.setattr(type(worker.members), "has_peers", True)
        pacer.round_ended(0, 1.0, 1.0)
        pacer._steps.append(1.0)
        assert Times(*pacer.note(1)).blocks == ("waits" in chosen)


@pytest.mark.exhaustive
def test_a_narrowed_residual_has_the_bits_of_one_that_was_asked_for() -> None:
    found = []
    for free, settings in ((13, {}), (99, {"residual": "bfloat16"})):
        with card_with(free) as fake:
            own, optimizer = trained(fake, 5, H=2, **settings)
            found.append(own.found(optimizer.worker))
            del own, optimizer
    assert found[0] == found[1]


def test_a_round_before_the_first_step_leaves_the_choice_open() -> None:
    with card_with(99) as fake:
        own, optimizer = trained(fake, 0, H=2)
        assert (optimizer.worker.anchor.device.type, optimizer.anchor.device) == ("cpu", fake.CUDA)
        own.train(optimizer, range(2))
        assert own.found(optimizer.worker)["chosen"] == "cuda float32"


def test_two_optimizers_do_not_count_on_the_same_memory() -> None:
    with card_with(8 + 16) as fake:
        both = [Script(fake, 0), Script(fake, 1)]
        optimizers = [tw.LocalSGD(own.model, own.inner, **tw.isoloco(2)) for own in both]
        for _ in range(3):
            both[0].forward()
            for optimizer in optimizers:
                optimizer.step()
        assert [each.worker.device.type for each in optimizers] == ["cuda", "cpu"]


def test_the_agreed_model_is_read_to_the_host_if_the_card_is_full(monkeypatch) -> None:
    with card_with(1) as fake:
        own, optimizer = trained(fake)
        own.train(optimizer, range(1))
        monkeypatch.setattr(type(optimizer.worker), "has_others", True)
        gc.collect()
        fake.Far.card.limit = fake.Far.held + 2 * D
        with pytest.warns(UserWarning, match="no room for all of it"):
            saved = list(own.model.state_dict().values())
        assert {t.device.type for t in saved} == {"cuda", "cpu"}
        assert torch.cat([fake.near(t).view(-1) for t in saved]).equal(optimizer.worker.anchor)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_copies_are_compared_on_the_card_to_the_last_bit(dtype) -> None:
    one = torch.ones(40, 50, dtype=dtype).T
    other = one.clone()
    other[3, 4] += torch.finfo(dtype).eps
    with card_with(99) as fake:
        fake.Far.counts.clear()
        assert fingerprint(fake.Far(one)) == fingerprint(one) != fingerprint(fake.Far(other))
        assert fake.Far.counts["to_host"] == 16
