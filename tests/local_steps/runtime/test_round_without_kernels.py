"""A GPU without Triton, and Apple's MPS, give the bits of a CPU by working on the host.

Only gradients stay on such a GPU; see tests/integration/devices.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

import thinwire as tw
from tests.sync.in_memory import Exchange
from thinwire.base import host
from thinwire.local_steps.worker.miniature import isolated
from thinwire.local_steps.worker.writes.samples import Writes
from thinwire.script.join_mode.synchronous.replica import checksum_of_tensors
from thinwire.script.losses import MPS_STEPS, LossSum
from thinwire.sync.reducer.mean import GradientMean
from thinwire.trainers import rollouts

pytest.importorskip("triton", minversion="3.6")  # The impostor imports it.
if torch.cuda.is_available():
    pytest.skip("here is a real one: tests/integration/gpu", allow_module_level=True)

from tests.local_steps.runtime.impostor import CUDA, MPS, Far, OneOnDevice, near, without_kernels

SHAPES = ((40, 32), (32,), (3,))
BOTH = pytest.mark.parametrize("device", [CUDA, MPS], ids=["cuda", "mps"])


@BOTH
def test_rounds_of_the_default_give_the_bits_of_a_cpu(device, monkeypatch) -> None:
    # A CUDA device still orthogonalizes, and would do so in bfloat16.
    monkeypatch.setattr("thinwire.kernels.polar._fast_dtype", lambda *_: torch.float32)

    def state(far: bool) -> list[torch.Tensor]:
        group = OneOnDevice(SHAPES, 2, tw.isoloco(H=1), far)
        for _ in range(3):
            group.round()
        assert group.workers[1].anchor.device == host.CPU
        return group.state()

    with without_kernels(device):
        found = state(far=True)
    assert all(a.equal(b) for a, b in zip(found, state(far=False), strict=True))


def mean_gradients(far: bool) -> list[torch.Tensor]:
    """Returns the second machine's after three synchronous steps."""
    draw = torch.Generator().manual_seed(0)
    places = (lambda t: t), Far if far else (lambda t: t)
    means = [GradientMean([put(torch.zeros(s)).requires_grad_() for s in SHAPES]) for put in places]
    for _ in range(3):
        Far.counts.clear()
        for mean, put in zip(means, places, strict=True):
            for p in mean.params:
                p.grad = put(torch.randn(p.shape, generator=draw))
        Exchange(means, 4).run()
    return [p.grad for p in means[1].params]


@BOTH
def test_a_synchronous_step_on_the_host_copies_only_the_gradient_each_way(
    device, caplog, monkeypatch
) -> None:
    monkeypatch.setattr("thinwire.kernels._has_plain_gradients", lambda device: False)
    with without_kernels(device):
        found = mean_gradients(far=True)
        size = sum(each.nbytes for each in found)
        assert (Far.counts["to_host"], Far.counts["to_device"]) == (size, size)
        checksum = checksum_of_tensors(map(near, found))
    assert checksum == checksum_of_tensors(mean_gradients(far=False))
    assert ("gradients are compressed on the host" in caplog.text) == (device == CUDA)


@pytest.mark.parametrize(
    "call",
    [
        lambda x: x.double(),
        lambda x: x.long().cumsum(0),
        lambda x: torch.isin(x.long(), x.long()),
        lambda x: x.as_strided((4,), (0,)),
        lambda x: torch._foreach_norm([x]),
        lambda x: torch.ones(3).to(MPS, non_blocking=True),
        lambda x: ThreadPoolExecutor(1).submit(x.sum).result(),
    ],
)
def test_the_simulated_mps_refuses(call) -> None:
    with without_kernels(MPS), pytest.raises((TypeError, RuntimeError), match="MPS"):
        call(Far(torch.ones(3)))


def test_what_follows_a_script_runs_on_mps() -> None:
    tokens = torch.arange(12).view(3, 4)
    with without_kernels(MPS), pytest.MonkeyPatch.context() as patch:
        patch.setattr("thinwire.local_steps.worker.writes.samples._PLAIN", {Far})
        patch.setattr(rollouts, "tensors_in", iter)
        named = [(str(shape), Far(torch.ones(shape))) for shape in SHAPES]
        writes = Writes(norms=True)
        writes.note(named)
        named[2][1].mul_(2)
        assert writes.found(named) == {id(named[2][1])}
        rows = rollouts._hashes([Far(tokens)])
        assert rollouts._fraction_known(rows, rollouts._hashes([tokens[:1]])) == pytest.approx(
            1 / 3
        )


def test_no_round_overlaps_if_any_parameter_is_on_mps() -> None:
    with without_kernels(MPS):
        params = [torch.nn.Parameter(t) for t in (torch.ones(3), Far(torch.ones(3)))]
        rounds = tw.LocalSGD(params, torch.optim.SGD(params, 0.1), group=tw.Seat(0, 2))
        assert not rounds.worker.may_overlap


def test_losses_are_read_from_mps_together(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("thinwire.script.losses.Tensor", Far)
    losses = LossSum()
    with without_kernels(MPS):
        Far.counts.clear()
        for _ in range(2 * MPS_STEPS):
            losses.add(Far(torch.tensor(2.0)))
            found = losses.step_ends()
    assert (found, Far.counts["waits"]) == ((4.0 * MPS_STEPS, 2 * MPS_STEPS), 2)


def test_a_miniature_leaves_no_trace_in_the_generator_of_mps(monkeypatch) -> None:
    generator = torch.Generator().manual_seed(5)
    monkeypatch.setattr(torch.mps, "get_rng_state", generator.get_state)
    monkeypatch.setattr(torch.mps, "set_rng_state", generator.set_state)
    monkeypatch.setattr(torch.mps, "manual_seed", generator.manual_seed)
    with isolated(MPS):
        assert generator.initial_seed() == 0
    assert generator.initial_seed() == 5
