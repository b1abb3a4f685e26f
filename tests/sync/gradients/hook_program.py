"""The cases of the hook's tests. Each rank runs all, and leaves a file for each that passes.

torchrun --nproc-per-node 3 hook_program.py FOLDER cpu
"""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Callable
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from tests.sync.in_memory import Exchange, assert_is_held
from thinwire.sync.gradients import hook
from thinwire.sync.reducer.mean import GradientMean

CASES: dict[str, Callable[[torch.device], None]] = {}


def case(function: Callable[[torch.device], None]) -> Callable[[torch.device], None]:
    CASES[function.__name__] = function
    return function


class Job:
    """A small model under DDP, whose buckets are others from the second step on."""

    def __init__(self, device, bits=4, dtype=torch.float32, scaler=None, wide=False, **options):
        torch.manual_seed(0)
        a, b = (130, 100) if wide else (33, 20)
        layers = nn.Linear(9, a), nn.Tanh(), nn.Linear(a, b), nn.Tanh(), nn.Linear(b, 3)
        self.model = nn.Sequential(*layers).to(device, dtype)
        self.ddp = DistributedDataParallel(self.model, **{"bucket_cap_mb": 0.001} | options)
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.01)
        self.scaler = scaler
        self.layouts: set[tuple[int, int]] = set()
        if bits:
            self.state = tw.GradientHookState(self.ddp, bits=bits, scaler=scaler)
            self.ddp.register_comm_hook(self.state, self._hook)

    def _hook(self, state, bucket):
        self.layouts.add((bucket.index(), len(bucket.parameters())))
        return tw.gradient_hook(state, bucket)

    def backward(self, number: int) -> Tensor:
        drawn = torch.Generator().manual_seed(100 * number + dist.get_rank())
        x = torch.randn(16, 9, generator=drawn).to(self.model[0].weight)
        loss = (self.ddp(x) - x[:, :3]).square().mean()
        (self.scaler.scale(loss) if self.scaler else loss).backward()
        return flat(p.grad for p in self.model.parameters())

    def train(self, numbers, accumulate: int = 1) -> Tensor:
        for number in numbers:
            self.optimizer.zero_grad()
            for left in reversed(range(accumulate)):
                with self.ddp.no_sync() if left else nullcontext():
                    self.backward(number + 1000 * left)
            if self.scaler:
                self.scaler.step(self.optimizer)
                self.scaler.update()
            else:
                self.optimizer.step()
        return flat(self.model.parameters())

    def residual(self) -> Tensor:
        stored = self.state.state_dict()["tensors"]
        params = self.model.named_parameters()
        return flat(stored[name]["residual"] if name in stored else 0 * p for name, p in params)


def flat(tensors) -> Tensor:
    return torch.cat([tensor.detach().flatten().float().cpu() for tensor in tensors])


def of_all_ranks(own: Tensor, device: torch.device) -> Tensor:
    found = [torch.empty_like(own, device=device) for _ in range(dist.get_world_size())]
    dist.all_gather(found, own.to(device))
    return torch.stack(found).cpu()


def apart(found: Tensor, exact: Tensor) -> float:
    return float((found - exact).norm() / exact.norm())


def through_a_file(state: dict) -> dict:
    file = io.BytesIO()
    torch.save(state, file)
    file.seek(0)
    return torch.load(file, weights_only=True)


@case
def ranks_stay_identical_and_near_plain_ddp(device) -> None:
    plain = Job(device, None)
    first = plain.train([])
    moved = plain.train(range(12)) - first
    for bits, limit in {16: 0.001, 8: 0.04, 4: 0.15, 3: 0.25, 2: 0.4}.items():
        weights = of_all_ranks(Job(device, bits).train(range(12)), device)
        assert (weights == weights[0]).all()
        assert 0 < apart(weights[0] - first, moved) < limit, bits


@case
def the_mean_has_the_bits_of_synchronous_steps(device) -> None:
    N = dist.get_world_size()
    model = nn.Linear(4096 * N, 1, bias=False).to(device)  # Each rank owns one tile.
    ddp = DistributedDataParallel(model)
    ddp.register_comm_hook(tw.GradientHookState(ddp), tw.gradient_hook)
    means = [GradientMean([torch.zeros(4096 * N, requires_grad=True)]) for _ in range(N)]
    for rows in torch.randn(4, N, 4096 * N, generator=torch.Generator().manual_seed(0)):
        model.zero_grad()
        ddp(rows[dist.get_rank()].to(device)).backward()
        for mean, row in zip(means, rows, strict=True):
            mean.params[0].grad = row.clone()
        Exchange(means, 4, range(N) if N > 2 else ()).run()
        assert torch.equal(flat([model.weight.grad]), means[0].params[0].grad)


@case
def nothing_is_lost_when_ddp_rebuilds_its_buckets(device) -> None:
    job, plain = Job(device, 2), Job(device, None)
    missing = 0
    for number in range(4):
        job.optimizer.zero_grad()
        plain.optimizer.zero_grad()
        missing += plain.backward(number) - job.backward(number)
    assert len([count for index, count in job.layouts if index == 0]) == 2
    assert missing.abs().max() > 0.001
    residuals = of_all_ranks(job.residual(), device)
    assert_is_held(residuals.mean(0), missing, roundings=4)


@case
def ddps_options_change_no_bit(device) -> None:
    usual = Job(device).train(range(3))
    for option in ("gradient_as_bucket_view", "static_graph", "bucket_cap_mb"):
        assert torch.equal(Job(device, **{option: True}).train(range(3)), usual), option


@case
def buckets_of_half_precision_are_averaged(device) -> None:
    for dtype in (torch.float16, torch.bfloat16):
        job, plain = Job(device, 8, dtype), Job(device, None, dtype)
        for number in range(3):
            assert apart(job.backward(number), plain.backward(number)) < 0.02


@case
def no_sync_sends_the_accumulated_gradient(device) -> None:
    exact = Job(device, None).train(range(3), accumulate=3)
    assert apart(Job(device, 16).train(range(3), accumulate=3), exact) < 1e-4


@case
def an_overflow_on_one_rank_skips_the_step_and_spares_the_state(device) -> None:
    job = Job(device, scaler=torch.amp.GradScaler(device.type, init_scale=1024))
    before = job.train(range(3)), job.residual()
    factor = torch.inf if dist.get_rank() == 1 else 1
    # In the last bucket only, when the others have been sent.
    with job.model[0].bias.register_hook(lambda gradient: gradient * factor):
        after = job.train([3]), job.residual()
    assert flat(p.grad for p in job.model.parameters()).isnan().all()
    assert all(map(torch.equal, before, after))
    assert job.scaler.get_scale() == 512
    assert apart(job.train([4]), before[0]) > 0


@case
def the_residual_follows_the_scale(device) -> None:
    job = Job(device, 2, scaler=torch.amp.GradScaler(device.type, growth_interval=1))
    job.optimizer.param_groups[0]["lr"] = 0
    plain = Job(device, None)
    missing = 0
    for number in range(4):
        job.train([number])
        plain.optimizer.zero_grad()
        missing += plain.backward(number) - flat(p.grad for p in job.model.parameters())
    assert job.scaler.get_scale() == 2**20
    residuals = of_all_ranks(job.residual(), device)
    assert_is_held(residuals.mean(0), missing, roundings=4)


@case
def a_resumed_run_continues_bit_for_bit(device) -> None:
    job = Job(device)
    job.train(range(4))
    parts = ("model", "optimizer", "state")
    saved = through_a_file({part: getattr(job, part).state_dict() for part in parts})
    whole = job.train(range(4, 8))
    for resumed, loaded in ((Job(device), parts), (job, parts), (Job(device), parts[:2])):
        for part in loaded:
            getattr(resumed, part).load_state_dict(through_a_file(saved[part]))
        assert torch.equal(resumed.train(range(4, 8)), whole) == (loaded == parts)


@case
def a_rank_that_runs_out_of_data_can_join(device) -> None:
    job = Job(device)
    with job.ddp.join():
        job.train(range(2 + dist.get_rank()))
    steps = of_all_ranks(torch.tensor([job.state.state_dict()["steps"]]), device)
    assert (steps == 1 + dist.get_world_size()).all()


@case
def a_wrong_state_is_refused(device) -> None:
    job = Job(device)
    job.train(range(2))
    saved = job.state.state_dict()
    short = {"0.bias": {"residual": torch.zeros(3).bfloat16()}}
    damaged = {"4.bias": {"residual": torch.full((3,), torch.nan).bfloat16()}}
    for wrong, message in (
        ({"rank": 7}, "state of rank 7.*residual=False"),
        ({"format": 3}, "the format 3"),
        ({"tensors": damaged}, "at '4.bias'.* damaged"),
        ({"tensors": {"head": {}}}, "'head', which this model lacks"),
        ({"tensors": short}, r"at '0.bias'.* is \(3,\)"),
    ):
        with pytest.raises(tw.ConfigError, match=message):
            job.state.load_state_dict(saved | wrong)
    job.state.load_state_dict(saved | {"rank": 7}, residual=False)
    assert job.state.state_dict()["steps"] == 2
    assert not job.residual().any()


@case
def ranks_that_would_decode_differently_all_raise(device) -> None:
    with pytest.raises(tw.ConfigError, match=r"different bits, \[4, 8"):
        Job(device, 8 if dist.get_rank() else 4).backward(0)
    other_release = mock.patch.object(hook, "PROTOCOL", hook.PROTOCOL + dist.get_rank())
    with other_release, pytest.raises(tw.ConfigError, match="install the same release"):
        Job(device).backward(0)
    trained, job = Job(device), Job(device)
    trained.backward(0)
    if dist.get_rank() == 1:
        job.state.load_state_dict(trained.state.state_dict())
    with pytest.raises(tw.ConfigError, match="rank 1 has loaded a different state"):
        job.backward(0)


@case
def what_the_hook_cannot_serve_is_named(device) -> None:
    def backward(table: nn.Module, model: nn.Module) -> None:
        ddp = DistributedDataParallel(table.to(device))
        ddp.register_comm_hook(tw.GradientHookState(model), tw.gradient_hook)
        ddp(torch.tensor([1], device=device)).sum().backward()

    with pytest.raises(tw.ConfigError, match=r"shape \(5, 4\) that the state's model lacks"):
        backward(nn.Embedding(5, 4), nn.Linear(1, 1))
    capturing = mock.patch.object(hook, "is_capturing", return_value=True)
    with capturing, pytest.raises(tw.ConfigError, match="CUDA graph cannot capture"):
        Job(device).backward(0)
    sparse = nn.Embedding(5, 4, sparse=True)
    with pytest.raises(tw.ConfigError, match="sparse=False"):
        backward(sparse, sparse)


@case
def a_subgroup_averages_only_its_ranks(device) -> None:
    alone, _ = dist.new_subgroups(1)
    exact = Job(device, None, process_group=alone).backward(0)
    assert apart(Job(device, 16, process_group=alone).backward(0), exact) < 1e-4


@contextmanager
def first_rank_on_its_own_machine():
    """The other ranks share a second machine."""
    with mock.patch.dict(os.environ, GROUP_RANK=str(min(1, dist.get_rank()))):
        yield


@case
def a_script_can_make_a_group_after_the_hook_has_made_its_own(device) -> None:
    with first_rank_on_its_own_machine():
        Job(device).backward(0)
    ranks = [*range(dist.get_world_size())]
    group = dist.new_group(ranks, timedelta(seconds=60), use_local_synchronization=True)
    dist.all_reduce(total := torch.ones(1, device=device), group=group)
    assert total.item() == len(ranks)


def check_nothing_is_lost(job: Job, device: torch.device, steps: int) -> None:
    plain = Job(device, None, wide=True)
    missing = 0
    for number in range(steps):
        job.optimizer.zero_grad()
        plain.optimizer.zero_grad()
        means = of_all_ranks(job.backward(number), device)
        assert (means == means[0]).all()
        missing += plain.backward(number) - means[0]
    assert missing.abs().max() > 0.0005
    residuals = of_all_ranks(job.residual(), device)
    assert_is_held(residuals.mean(0), missing, roundings=steps)


@case
def low_rank_means_are_identical_and_lose_nothing(device) -> None:
    for bits in (1, 0.25):
        check_nothing_is_lost(Job(device, bits, wide=True), device, steps=7)


@case
def a_low_rank_run_survives_an_overflow_and_resumes_bit_for_bit(device) -> None:
    def new_job() -> Job:
        scaler = torch.amp.GradScaler(device.type, init_scale=1024)
        # One bucket, since a tile's owner depends on its bucket.
        return Job(device, 0.5, scaler=scaler, wide=True, bucket_cap_mb=25)

    job = new_job()
    before = job.train(range(6)), job.residual()
    factor = torch.inf if dist.get_rank() == 1 else 1
    with job.model[2].weight.register_hook(lambda gradient: gradient * factor):
        after = job.train([6]), job.residual()
    assert all(map(torch.equal, before, after))
    parts = ("model", "optimizer", "state", "scaler")
    resumed = new_job()
    for part in parts:
        getattr(resumed, part).load_state_dict(through_a_file(getattr(job, part).state_dict()))
    assert torch.equal(resumed.train(range(7, 10)), job.train(range(7, 10)))


class Alternating(nn.ModuleList):
    def forward(self, x: Tensor, step: int) -> Tensor:
        return self[step % 2](x).tanh().sum()


@case
def an_unused_parameter_keeps_its_residual(device) -> None:
    torch.manual_seed(0)
    model = Alternating(nn.Linear(64, 64, bias=False) for _ in "ab").to(device)
    ddp = DistributedDataParallel(model, find_unused_parameters=True)
    state = tw.GradientHookState(ddp, bits=0.5)
    ddp.register_comm_hook(state, tw.gradient_hook)
    residuals = []
    for step in range(6):
        model.zero_grad()
        x = torch.randn(64, 64, generator=torch.Generator().manual_seed(step + dist.get_rank()))
        ddp(x.to(device), step).backward()
        own = state.state_dict()["tensors"]["0.weight"]["residual"]
        residuals.append(of_all_ranks(own, device).sum(0))
    assert model[0].weight.grad is None
    assert residuals[4].std() > 1
    assert torch.equal(residuals[5], residuals[4])


@case
def the_ranks_of_a_machine_send_one_gradient(device) -> None:
    with first_rank_on_its_own_machine():
        for bits in (2, 0.5):
            job = Job(device, bits, wide=True)
            check_nothing_is_lost(job, device, steps=6)
            assert bool(job.residual().any()) == (dist.get_rank() < 2)
        job = Job(device, scaler=torch.amp.GradScaler(device.type, init_scale=1024))
        before = job.train(range(2))
        factor = torch.inf if dist.get_rank() == dist.get_world_size() - 1 else 1
        with job.model[0].bias.register_hook(lambda gradient: gradient * factor):
            assert torch.equal(job.train([2]), before)


@case
def residuals_that_all_ranks_have_saved_move_to_the_first_of_each_machine(device) -> None:
    job = Job(device, 2)
    job.train(range(2))
    saved = job.state.state_dict()
    del saved["steps"]  # Earlier releases have not stored them.
    total = of_all_ranks(job.residual(), device).mean(0)
    with first_rank_on_its_own_machine():
        resumed = Job(device, 16)
        resumed.state.load_state_dict(saved)
        expected = Job(device, None).backward(5) + total
        assert apart(resumed.backward(5), expected) < 1e-3


@case
def a_state_of_format_1_continues_with_its_residual(device) -> None:
    job = Job(device, 2)
    job.train(range(2))
    saved = job.state.state_dict()
    tensors = {
        name: {"residual": each["residual"].float(), "sizes": each["residual"].float().abs()}
        for name, each in saved["tensors"].items()
    }
    resumed = Job(device, 2)
    resumed.state.load_state_dict(saved | {"format": 1, "tensors": tensors})
    assert resumed.residual().any()
    assert torch.equal(resumed.residual(), job.residual())


@case
def the_ranks_of_a_machine_sum_float16_without_an_overflow(device) -> None:
    with first_rank_on_its_own_machine():
        ddp = DistributedDataParallel(nn.Linear(4, 1, bias=False).to(device, torch.float16))
        ddp.register_comm_hook(tw.GradientHookState(ddp, bits=8), tw.gradient_hook)
        ddp(torch.full((4,), 60_000.0).to(ddp.module.weight)).backward()
    assert apart(flat([ddp.module.weight.grad]), torch.full((4,), 60_000.0)) < 0.01


@case
def a_bucket_that_is_too_large_is_sent_in_parts(device) -> None:
    with mock.patch.object(hook, "MAX_BUCKET", 5000):
        for bits in (4, 0.5):
            check_nothing_is_lost(Job(device, bits, wide=True, bucket_cap_mb=25), device, steps=6)


@case
def with_adam_the_hook_takes_the_scale_that_adds_less_variance(device) -> None:
    gradient = torch.randn(4096, generator=torch.Generator().manual_seed(dist.get_rank()))
    norms = []
    for kind in torch.optim.Adam, torch.optim.SGD:
        ddp = DistributedDataParallel(nn.Linear(4096, 1, bias=False).to(device))
        state = tw.GradientHookState(ddp, bits=2, optimizer=kind(ddp.parameters(), lr=0.1))
        ddp.register_comm_hook(state, tw.gradient_hook)
        ddp(gradient.to(device)).backward()
        norms.append(ddp.module.weight.grad.norm().item())
    assert norms[0] < 0.9 * norms[1]


def main(folder: Path, kind: str) -> None:
    device = torch.device("cpu")
    if kind == "cuda":
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if kind == "cuda" else "gloo")
    for name, run in CASES.items():
        run(device)
        (folder / f"{name}-{dist.get_rank()}").touch()
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
