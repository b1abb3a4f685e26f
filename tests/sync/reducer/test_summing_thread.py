"""A shard that is summed beside the backward pass gives the bits of one that is summed after it."""

import threading
import time
import weakref

import pytest
import torch
from torch import nn

from tests.sync.in_memory import Exchange, state_of
from thinwire.errors import FrameError
from thinwire.sync.reducer.mean import GradientMean
from thinwire.sync.reducer.overlap import BackwardOverlap
from thinwire.sync.reducer.reduction import Contribution
from thinwire.sync.reducer.summing_thread import SummingThread
from thinwire.transport.peers.messages import Kind


@pytest.fixture
def summing():
    before = {*threading.enumerate()}
    thread = SummingThread(threading.RLock())
    yield thread
    thread.close()
    for each in {*threading.enumerate()} - before:
        if each.name == "thinwire-sum":
            each.join(60)
            assert not each.is_alive()


def new_exchange(bits):
    """Returns the means of four members, and their exchange, in which the first owns all."""
    torch.manual_seed(0)
    means = [GradientMean([torch.zeros(200, 128)]) for _ in range(4)]
    for mean in means:
        mean.params[0].grad = torch.randn(200, 128)
    return means, Exchange(means, bits, owners=(0,))


def send_shards(exchange) -> None:
    for reduction in exchange.reductions:
        reduction.send_bucket(0, Contribution(1.0))


def has_sum(exchange) -> bool:
    return any(key[1] is Kind.SUM and messages for key, messages in exchange.held.copy().items())


def wait_until(condition) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


@pytest.mark.parametrize("bits", [4, 1])
def test_a_sum_leaves_without_a_hook_and_changes_no_bit(summing, bits) -> None:
    expected, exchange = new_exchange(bits)
    exchange.run()
    means, exchange = new_exchange(bits)
    send_shards(exchange)
    assert not has_sum(exchange)
    summing.begin(exchange.reductions[0])
    summing.wake()
    wait_until(lambda: has_sum(exchange))
    summing.end()
    exchange.run()
    assert state_of(means).equal(state_of(expected))


def test_the_training_thread_raises_the_error_of_a_damaged_shard(summing, caplog) -> None:
    caplog.set_level("DEBUG", "thinwire")
    _, exchange = new_exchange(4)
    exchange.on_link = lambda kind, data: data[1:] if kind is Kind.SHARD and len(data) > 1 else data
    send_shards(exchange)
    summing.begin(exchange.reductions[0])
    summing.wake()
    wait_until(lambda: "could not be summed" in caplog.text)
    summing.end()
    with pytest.raises(FrameError, match="damaged"):
        exchange.run()


def test_a_gradients_memory_outlives_an_assignment_until_its_shard_is_summed() -> None:
    means, exchange = new_exchange(4)
    gradient = means[0].params[0].grad
    memory = weakref.ref(gradient.untyped_storage())
    send_shards(exchange)
    gradient.data = gradient.data.clone()
    assert memory() is not None
    exchange.reductions[0].advance()
    assert memory() is None


def test_hooks_and_the_thread_share_a_backward_pass() -> None:
    def reduced(overlaps):
        torch.manual_seed(0)
        models = [nn.Sequential(*(nn.Linear(64, 64) for _ in range(8))) for _ in range(3)]
        means = [GradientMean(list(model.parameters()), least=4096) for model in models]
        overlap = BackwardOverlap()
        thread = SummingThread(overlap.reduction_lock)
        for _ in range(10):
            exchange = Exchange(means, 4, owners=(0, 1, 2))
            exchange.on_link = lambda kind, data: thread.wake() or data
            for model, reduction in zip(models, exchange.reductions, strict=True):
                model.zero_grad()
                if overlaps:
                    overlap.pass_begins(reduction, Contribution(1.0))
                    thread.begin(reduction)
                model(torch.randn(5, 64)).square().sum().backward()
                thread.end()
            exchange.run()
        thread.close()
        return state_of(means)

    assert reduced(overlaps=True).equal(reduced(overlaps=False))
