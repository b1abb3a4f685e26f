"""Machines whose generators differ adopt the first one's, also on a GPU."""

from types import SimpleNamespace

import pytest
import torch

from thinwire.script.join_mode.split.at_model.peers import CallPeers
from thinwire.script.join_mode.watch.generators import checksums_on, saved_states

GPU = torch.device("cuda", 1)


@pytest.fixture
def generator(monkeypatch):
    """Stands for the generator of `GPU`."""
    generators = torch.Generator(), torch.Generator()
    monkeypatch.setattr(torch.cuda, "default_generators", generators)
    return generators[GPU.index]


def second_machine(swap):
    other_parts = SimpleNamespace(post=lambda note: lambda: swap(note))
    peers = CallPeers(SimpleNamespace(machine=1), other_parts, is_trial=False)
    peers.call_begins(GPU, place=7)
    return peers


def test_a_late_machine_adopts_a_generator_that_has_moved_only_on_the_gpu(generator):
    late_state = generator.get_state()
    torch.rand(1, generator=generator)
    checksums = checksums_on(GPU)
    states = saved_states(GPU)
    noise = torch.rand(1, generator=generator)
    generator.set_state(late_state)
    peers = second_machine(lambda note: {0: states})
    peers.compare_generators({0: [7, *checksums]})
    assert torch.rand(1, generator=generator) == noise


def test_a_machine_without_a_gpu_causes_no_exchange_of_states(generator):
    peers = second_machine(lambda note: pytest.fail("the states were exchanged"))
    peers.compare_generators({0: [7, *checksums_on(torch.device("cpu"))]})


def test_machines_at_different_calls_keep_their_generators(generator):
    peers = second_machine(lambda note: pytest.fail("the states were exchanged"))
    peers.compare_generators({0: [8, 1, 2, 3]})
