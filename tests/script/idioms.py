"""What scripts for DDP do around their loop, on two ranks or four; nothing here knows of rounds.

`idioms.py FOLDER` uses torch's wrapper. `idioms.py FOLDER line` has the one changed line.
"""

from __future__ import annotations

import copy
import gc
import importlib
import io
import logging
import sys
import traceback
import warnings
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.join import Join
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.optim.swa_utils import update_bn
from torch.utils.checkpoint import checkpoint as recomputed

from tests.helpers import optimizers
from tests.helpers.programs import other_engine

if __name__ == "__main__" and "line" in sys.argv[2:]:
    from thinwire import DistributedDataParallel

    class DDP(DistributedDataParallel):
        """With a fixed H, since claims about rounds and bits must not depend on the clock."""

        def __init__(self, *args, **kwargs):
            super().__init__(*args, **kwargs, H=8)

else:
    from torch.nn.parallel import DistributedDataParallel as DDP

IDIOMS = {}
MACHINE, MACHINES = 0, 1
"""joined.py sets these: there each machine has a process group of its own."""


def idiom(function):
    IDIOMS[function.__name__] = function
    return function


def rank():
    return MACHINE * dist.get_world_size() + dist.get_rank()


def ranks():
    return MACHINES * dist.get_world_size()


def batch(step):
    """The seed of this rank's batch."""
    return ranks() * step + rank()


def half():
    """0 on the first half of the ranks, and 1 on the second."""
    return 2 * rank() // ranks()


def net(norm=True, seed=None):
    torch.manual_seed(dist.get_rank() if seed is None else seed)
    middle = nn.BatchNorm1d(32) if norm else nn.Identity()
    return nn.Sequential(nn.Linear(16, 32), middle, nn.Tanh(), nn.Linear(32, 1))


def adam(model):
    return torch.optim.AdamW(model.parameters(), lr=0.01)


def loss_of(model, seed):
    x = torch.randn(16, 16, generator=torch.Generator().manual_seed(seed))
    return (model(x) - x[:, :4].sum(1, keepdim=True)).square().mean()


def train(model, optimizer, steps, after=None):
    for step in steps:
        model.train()
        optimizer.zero_grad()
        loss_of(model, batch(step)).backward()
        optimizer.step()
        if after is not None:
            after(step + 1)


def score(model):
    with torch.no_grad():
        return float(loss_of(model, 999))


def score_of(state, norm=True):
    """The score of a saved state in a plain model."""
    plain = net(norm)
    plain.load_state_dict({name.removeprefix("module."): t for name, t in state.items()})
    return score(plain.eval())


def vector(tensors):
    return torch.cat([t.detach().float().flatten() for t in tensors])


def saved(model):
    return vector(model.state_dict().values())


def through_a_file(value):
    torch.save(value, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def of_rank_0(value):
    held = [value]
    dist.broadcast_object_list(held)
    return through_a_file(held[0])


def rounds(model):
    return [each.round for each in getattr(model, "rounds", [])]


def stats(model):
    own = getattr(model, "rounds", None) and model.rounds[0].stats
    names = "link", "ddp_link", "program", "fewer_than_ddp", "gradients"
    return own and {n: getattr(own, n) for n in names}


# The wrapper is there.


@idiom
def wrapper():
    raw = net()
    model = DDP(raw, None, find_unused_parameters=True, gradient_as_bucket_view=True)
    optimizer = adam(model)
    start = vector(model.parameters())
    for step in range(17):
        for part in range(2):
            with model.no_sync() if part == 0 else nullcontext():
                model.require_backward_grad_sync = part == 1
                loss_of(model, batch(2 * step + part)).backward()
        gradient = vector(p.grad for p in model.parameters())
        optimizer.step()
        optimizer.zero_grad()
    twin = copy.deepcopy(model)
    return {
        "is": isinstance(model, torch.nn.parallel.DistributedDataParallel) and model.module is raw,
        "flags": (model.find_unused_parameters, model.device_ids, model.broadcast_buffers),
        "key": next(iter(model.state_dict())),
        "start": start, "gradient": gradient, "rounds": rounds(model),
        "weights": vector(t for n, t in model.state_dict().items() if "weight" in n),
        "copy": score(twin.eval()) > 0,
    }  # fmt: skip


@idiom
def static_graph():
    model = DDP(net(norm=False), static_graph=True)
    train(model, adam(model), range(9))
    return {"saved": saved(model), "rounds": rounds(model)}


@idiom
def learns():
    raw = net()
    optimizer = adam(raw)  # Before the wrapper.
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 160)
    model = DDP(raw)
    first = score(model.eval())
    train(model, optimizer, range(160), lambda _: schedule.step())
    return {"first": first, "last": score(model.eval()), "stats": stats(model)}


@idiom
def classifies():
    model = DDP(optimizers.classifier())
    optimizer = adam(model)
    for step in range(160):
        optimizer.zero_grad()
        # Two ranks and four share the same batches.
        seeds = range(4 * step + rank(), 4 * step + 4, ranks())
        (sum(optimizers.loss_of(model, 100 + seed, 16) for seed in seeds) / len(seeds)).backward()
        optimizer.step()
    return {"loss": optimizers.score(model)}


@idiom
def scaler_overflows_at_first():
    model = DDP(net(norm=False))
    optimizer, scaler = adam(model), torch.amp.GradScaler("cpu")
    for step in range(16):
        optimizer.zero_grad()
        loss = loss_of(model, batch(step))
        scaler.scale(loss * (torch.inf if step == 0 and rank() == 1 else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
        dist.barrier()
    return {"saved": saved(model), "rounds": rounds(model)}


@idiom
def two_optimizers():
    model = DDP(net(norm=False))
    both = [adam(model.module[0]), torch.optim.SGD(model.module[3].parameters(), lr=0.01)]
    for step in range(11):
        model.zero_grad()
        loss_of(model, batch(step)).backward()
        for optimizer in both:
            optimizer.step()
    scored = score(model.eval())
    return {"saved": saved(model), "scores": (scored, score_of(model.state_dict(), False))}


@idiom
def an_optimizer_of_layers_that_thaw_later():
    model = DDP(net(norm=False), find_unused_parameters=True)
    both = [adam(model.module[3]), adam(model.module[0])]
    for step in range(24):
        model.module[0].requires_grad_(step >= 8)
        model.zero_grad()
        loss_of(model, batch(step)).backward()
        for optimizer in both:
            optimizer.step()
    return {"saved": saved(model), "rounds": rounds(model)}


@idiom
def two_wrappers_and_a_table():
    torch.manual_seed(dist.get_rank())
    low, top, table = nn.Linear(4, 4), nn.Linear(4, 1), nn.Embedding(10 + rank(), 4)
    nn.init.constant_(top.bias, 100 * half())
    top = nn.Sequential(top)
    DDP._set_params_and_buffers_to_ignore_for_model(top, ["0.bias"])
    nn.init.constant_(table.weight, half())
    low, top = DDP(low), DDP(top)
    optimizer = torch.optim.SGD([*table.parameters(), *low.parameters(), *top.parameters()], 0.01)
    for _ in range(11):
        optimizer.zero_grad()
        top(low(table(torch.randint(5, (8,))))).abs().mean().backward()
        optimizer.step()
    shared = vector([*low.state_dict().values(), top.state_dict()["module.0.weight"]])
    own = float(table.weight.detach()[9, 0]), int(top.module[0].bias.detach() > 5)
    return {"saved": shared, "own": own}


@idiom
def two_wrappers_with_a_tied_weight():
    torch.manual_seed(dist.get_rank())
    first, second = nn.Linear(16, 16), nn.Linear(16, 16)
    second.weight = first.weight
    model = nn.Sequential(DDP(first), nn.Tanh(), DDP(second))
    train(model, adam(model), range(11))
    return {"saved": vector([first.state_dict()["bias"], second.state_dict()["bias"]])}


@idiom
def frozen_during_the_step():
    model = DDP(net(norm=False))
    optimizer = adam(model)
    for step in range(17):
        optimizer.zero_grad()
        model.requires_grad_(True)
        loss_of(model, batch(step)).backward()
        model.requires_grad_(False)
        optimizer.step()
    return {"saved": saved(model), "rounds": rounds(model)}


@idiom
def a_second_stage():
    model = DDP(net(norm=False))
    train(model, adam(model), range(11))
    train(model, torch.optim.SGD(model.parameters(), lr=0.01), range(11, 22))
    return {"saved": saved(model)}


@idiom
def lookahead():
    class Lookahead(torch.optim.Optimizer):
        def __init__(self, base):
            self.base, self.param_groups, self.state = base, base.param_groups, base.state
            self.slow, self.steps = [p.detach().clone() for p in base.param_groups[0]["params"]], 0

        def zero_grad(self):
            self.base.zero_grad()

        def step(self):
            self.base.step()
            self.steps += 1
            for slow, p in zip(self.slow, self.param_groups[0]["params"], strict=True):
                if self.steps % 6 == 0:
                    p.data.copy_(slow.lerp_(p.data, 0.5))

    model = DDP(net(norm=False))
    train(model, Lookahead(adam(model)), range(35))
    return {"saved": saved(model), "rounds": rounds(model)}


@idiom
def a_bare_tensor_is_stepped_first():
    """As the temperature of SAC."""
    model, weight = DDP(net(norm=False)), torch.zeros(1, requires_grad=True)
    of_model, of_weight = adam(model), torch.optim.Adam([weight], lr=0.01)
    for step in range(16):
        loss = loss_of(model, batch(step))
        for optimizer, own in ((of_weight, weight * loss.detach()), (of_model, loss)):
            optimizer.zero_grad()
            own.backward()
            optimizer.step()
    return {"saved": saved(model), "rounds": rounds(model)}


@idiom
def an_optimizer_holds_others():
    class Container(torch.optim.Optimizer):
        def __init__(self, inside):
            self.optimizers = [inside]
            super().__init__(inside.param_groups[0]["params"], {"lr": 1})

        def step(self):
            self.optimizers[0].step()

    ends = []
    for around in (lambda inside: inside, Container):
        model = DDP(net(norm=False))
        train(model, around(torch.optim.AdamW(model.parameters(), weight_decay=9.0)), range(16))
        ends.append(saved(model))
    return {"unchanged": torch.equal(*ends)}


@idiom
def a_second_model_is_not_wrapped():
    model, probe = DDP(net(norm=False)), nn.Linear(16, 1)
    nn.init.constant_(probe.bias, 100 * half())
    train(model, adam(model), range(8))
    train(probe, adam(probe), range(8))
    return {"own": int(probe.state_dict()["bias"] > 50)}


@idiom
def one_rank_skips_a_step_before_a_collective():
    model = DDP(net(norm=False))
    optimizer = adam(model)
    for step in range(16):
        optimizer.zero_grad()
        loss_of(model, batch(step)).backward()
        if (rank(), step) != (1, 7):
            optimizer.step()
        if step == 7:
            dist.barrier()
    return {"saved": saved(model), "rounds": rounds(model)}


@idiom
def no_optimizer():
    """It accumulates two passes for each update, and evaluates between two rounds."""
    model = DDP(net(norm=False))
    first = score(model)
    for step in range(45):
        model.zero_grad()
        for part in range(2):
            loss_of(model.train(), batch(2 * step + part)).backward()
        for p in model.parameters():
            p.data.sub_(p.grad, alpha=0.03)
        if 4 <= step < 12:  # One of these steps ends a round.
            saved(model) if rank() == 0 else None
            dist.barrier()
        if step == 20:
            scores = score(model.eval()), score_of(model.state_dict(), False)
    return {"saved": saved(model), "scores": scores, "fall": score(model.eval()) / first}


@idiom
def equal_batches():
    model = DDP(net(norm=False))
    optimizer = adam(model)
    for step in range(8):
        optimizer.zero_grad()
        loss_of(model, step).backward()
        optimizer.step()
    saved(model)  # Waits for a late round, whose warning would else come in the next idiom.


@idiom
def scripted():
    if not hasattr(torch.jit, "script"):
        return {}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        model = DDP(torch.jit.script(net(norm=False)))
        train(model, adam(model), range(11))
        scores = score(model.eval()), score_of(model.state_dict(), False)
        plain = DDP(net(norm=False))
        train(plain, adam(plain), range(11))
        exported = torch.jit.script(plain.eval().module)
    return {"saved": saved(model), "scores": scores, "exported": score(exported)}


@idiom
def uneven_inputs():
    found = []
    for enter in (lambda model: model.join(), lambda model: Join([model])):
        model = DDP(net(norm=False))
        optimizer = adam(model)
        for _ in range(2):
            with enter(model), warnings.catch_warnings():
                train(model, optimizer, range(5 + 14 * rank()))
            found.append(vector(model.parameters()))
    return {"saved": torch.cat(found)}


# One model is scored and saved.


def evaluated(how):
    """Trains twice: once without a look at the model, and once with `how` on rank 0 alone."""
    ends, pairs = [], []
    for looks in (False, True):
        model = DDP(net(norm=how is not without_eval))

        def after(step, model=model, looks=looks):
            if looks and step % 5 == 0 and rank() == 0:
                pairs.append((how(model), score_of(model.state_dict(), how is not without_eval)))

        train(model, adam(model), range(24), after)
        ends.append(vector(model.parameters()))
    return {"pairs": pairs, "unchanged": torch.equal(*ends)}


def by_the_module(model):
    return score(model.module.eval())


def by_its_parts(model):
    return score(nn.Sequential(*model.module.eval()))


def with_gradients(model):
    return float(loss_of(model.module.eval(), 999).detach())


def without_eval(model):
    return score(model.module)


def by_the_parameters(model):
    model.eval().train()
    return score_of({**dict(model.named_parameters()), **dict(model.named_buffers())})


def in_inference_mode(model):
    with torch.inference_mode():
        return float(loss_of(model.module.eval(), 999))


for _how in (
    by_the_module, by_its_parts, with_gradients, without_eval, by_the_parameters, in_inference_mode,
):  # fmt: skip
    IDIOMS[f"evaluated_{_how.__name__}"] = lambda how=_how: evaluated(how)


@idiom
def passes_without_gradients_in_every_step():
    """Targets from the model itself: before the forward pass, and between it and the backward."""
    model = DDP(net(norm=False))
    optimizer, equal = adam(model), []
    x = torch.randn(8, 16)
    for step in range(12):
        optimizer.zero_grad()
        with torch.no_grad():
            before = model.module(x)
        y = model(x)
        with torch.no_grad():
            between = model.eval().module(x)
        model.train()
        equal.append(torch.equal(before, y) and torch.equal(between, y))
        (y.square().mean() + loss_of(model.module, step)).backward()
        optimizer.step()
    return {"equal": equal}


@idiom
def trains_in_eval_mode():
    ends = []
    for mode in (True, False):
        model = DDP(net(norm=False)).train(mode)
        optimizer = adam(model)
        for step in range(16):
            optimizer.zero_grad()
            loss_of(model, batch(step)).backward()
            optimizer.step()
        ends.append(vector(model.parameters()))
    return {"unchanged": torch.equal(*ends)}


@idiom
def a_penalty_before_the_forward_pass():
    model = DDP(net(norm=False))
    optimizer = adam(model)
    for step in range(10):
        optimizer.zero_grad()
        penalty = sum(p.square().sum() for p in model.train().parameters())
        (1e-3 * penalty + loss_of(model, step + rank())).backward()
        optimizer.step()
        score(model.eval())
    return {"saved": saved(model)}


@idiom
def an_average_is_swapped_in():
    ends, found = [], []
    for swaps in (False, True):
        model = DDP(net(norm=False))
        average = [torch.full_like(p, 0.25) for p in model.parameters()]

        def after(step, model=model, average=average, swaps=swaps):
            if not swaps or step % 5 or rank():
                return
            if step % 10 == 0:
                score(model.module.eval())
            own = [p.detach().clone() for p in model.parameters()]
            for p, mean in zip(model.parameters(), average, strict=True):
                p.data.copy_(mean)
            scores = score(model.module.eval()), score_of(model.state_dict(), False)
            found.append(bool(saved(model).eq(0.25).all()) and scores[0] == scores[1])
            for p, before in zip(model.parameters(), own, strict=True):
                p.data.copy_(before)

        train(model, adam(model), range(24), after)
        ends.append(vector(model.parameters()))
    return {"found": found, "unchanged": torch.equal(*ends)}


@idiom
def an_average_is_loaded_and_taken_out():
    """By `state_dict`, at steps that end a round and at others, with and without an evaluation."""
    ends = []
    for every in (99, 4, 5):
        model = DDP(net(norm=False))
        average = copy.deepcopy(model.state_dict())

        def after(step, model=model, average=average, every=every):
            for mean, now in zip(average.values(), model.state_dict().values(), strict=True):
                mean.lerp_(now, 0.1)
            if step % every == 0 and rank() == 0:
                backup = copy.deepcopy(model.state_dict())
                model.load_state_dict(average)
                assert score(model.module.eval()) == score_of(average, False)
                model.load_state_dict(backup)
                assert step % 3 or score(model.module) == score_of(backup, False)

        train(model, adam(model), range(24), after)
        ends.append(vector(model.parameters()))
    return {"unchanged": all(torch.equal(end, ends[0]) for end in ends)}


@idiom
def an_average_keeps_the_tensors_of_one_state():
    """As Ultralytics' does, from the first step on; a second stage has an optimizer of its own."""
    model, live, current = DDP(net()), {}, []
    average = copy.deepcopy(model.module).eval()

    def after(_):
        live.update(live or model.module.state_dict())
        for mean, now in zip(average.state_dict().values(), live.values(), strict=True):
            if mean.is_floating_point():
                mean.lerp_(now, 0.3)

    untrained = score(average)
    for steps in (range(24), range(24, 48)):
        train(model, adam(model), steps, after)
        current.append((vector(live.values()), saved(model)))
    return {"scores": (untrained, score(average)), "stages": current}


@idiom
def training_continues_from_other_weights():
    def in_place(model, state):
        for p, weights in zip(model.parameters(), state.values(), strict=True):
            p.data.copy_(weights)

    away = []
    # From long ago, and from within the same round.
    for saved_at, put in ((0, DDP.load_state_dict), (0, in_place), (161, DDP.load_state_dict)):
        model = DDP(net(norm=False))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        train(model, optimizer, range(saved_at))
        best = copy.deepcopy(model.state_dict())
        train(model, optimizer, range(saved_at, 163))
        put(model, best)
        optimizer.param_groups[0]["lr"] = 1e-9
        for steps in (range(163, 165), range(165, 168)):
            train(model, optimizer, steps)
            away.append(float((saved(model) - vector(best.values())).abs().max()))
    return {"away": away}


@idiom
def weights_are_clipped_after_each_step():
    ends, scores = [], []
    for looks in (False, True):
        model = DDP(net(norm=False))

        def after(step, model=model, looks=looks):
            for p in model.parameters():
                p.data.mul_(0.999).clamp_(-0.2, 0.2)
            if looks and step % 7 == 0:
                scores.append((score(model.eval()), score_of(model.state_dict(), False)))

        train(model, adam(model), range(21), after)
        model.train()(torch.zeros(2, 16))
        ends.append(vector(model.parameters()))
    return {"saved": saved(model), "scores": scores[-1], "unchanged": torch.equal(*ends)}


@idiom
def one_tensor_is_written_after_an_evaluation():
    ends = []
    for looks in (False, True):
        model = DDP(net(norm=False))
        optimizer = adam(model)
        train(model, optimizer, range(7))
        if looks:
            score(model.eval())
        model.module[3].bias.data.zero_()
        train(model, optimizer, range(7, 8))
        ends.append(vector(model.parameters()))
    return {"unchanged": torch.equal(*ends)}


@idiom
def a_part_in_eval_mode_is_recomputed():
    class Two(nn.Module):
        def __init__(self, recomputes):
            super().__init__()
            self.net, self.recomputes = net(norm=False), recomputes

        def forward(self, x):
            first = self.net[:3].eval()
            return self.net[3](
                recomputed(first, x, use_reentrant=False) if self.recomputes else first(x)
            )

    ends = []
    for recomputes in (False, True):
        model = DDP(Two(recomputes))
        train(model, adam(model), range(16))
        ends.append(vector(model.parameters()))
    return {"unchanged": torch.equal(*ends)}


@idiom
def a_gan():
    """The critic steps between the generator's forward and backward pass, in either mode."""
    ends = []
    for eval_mode in (False, True):
        torch.manual_seed(0)
        maker = DDP(nn.Sequential(nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 16)))
        critic = DDP(net(norm=False))
        makes, judges = adam(maker), adam(critic)
        for step in range(16):
            fake = maker(torch.randn(8, 16))
            judges.zero_grad()
            (critic.train().requires_grad_(True)(fake.detach()).mean()).backward()
            judges.step()
            if eval_mode and step % 5 == 4:
                score(critic.eval())
            makes.zero_grad()
            (-critic.train(not eval_mode).requires_grad_(False).module(fake).mean()).backward()
            makes.step()
        ends.append(vector([*maker.parameters(), *critic.parameters()]))
    return {"unchanged": torch.equal(*ends)}


@idiom
def statistics_are_measured_anew():
    model = DDP(net())
    train(model, adam(model), range(13))
    batches = [torch.ones(4, 16) * n for n in range(3)]
    update_bn(batches, model.module)
    plain = net()
    plain.load_state_dict(state := model.module.state_dict())
    update_bn(batches, plain)
    return {"unchanged": torch.equal(state["1.running_mean"], plain[1].running_mean)}


@idiom
def a_teacher_inside():
    class Both(nn.Module):
        def __init__(self):
            super().__init__()
            self.student = net(norm=False)
            self.teacher = copy.deepcopy(self.student).requires_grad_(False)

        def forward(self, x):
            with torch.no_grad():
                for own, p in zip(
                    self.teacher.parameters(), self.student.parameters(), strict=True
                ):
                    own.lerp_(p, 0.1)
            return self.student(x)

    model = DDP(Both())
    train(model, adam(model), range(24))
    return {"saved": vector(model.module.student.parameters())}


@idiom
def a_wrapped_teacher():
    student, teacher = DDP(net(norm=False)), DDP(net(norm=False)).requires_grad_(False)

    def follow(_):
        score(teacher)
        for own, p in zip(teacher.parameters(), student.parameters(), strict=True):
            own.data.lerp_(p.data, 0.1)

    train(student, adam(student), range(16), follow)
    return {"saved": saved(student)}


# One file resumes any number of ranks.


def checkpoint(steps=13):
    model = DDP(net())
    optimizer = adam(model)
    train(model, optimizer, range(steps))
    state = through_a_file({"model": model.module.state_dict(), "adam": optimizer.state_dict()})
    train(model, optimizer, range(steps, 32))
    return state, saved(model)


def resumed(state, before_wrapping, first=13):
    raw = net(seed=7)
    optimizer = adam(raw)
    model = None if before_wrapping else DDP(raw)
    raw.load_state_dict(state["model"])
    optimizer.load_state_dict(state["adam"])
    model = model or DDP(raw)
    start = score(model.eval()), score_of(state["model"])
    train(model, optimizer, range(first, 32))
    moments = int(optimizer.state[raw[0].weight]["step"])
    weights = saved(model)
    return {"start": start, "weights": weights, "moments": moments, "rounds": rounds(model)}, model


@idiom
def one_file_before_wrapping():
    return resumed(of_rank_0(checkpoint()[0]), True)[0]


@idiom
def one_file_after_wrapping():
    state = of_rank_0(checkpoint()[0])
    torch.save(state, Path(sys.argv[1], f"checkpoint-{rank()}.pt"))
    return resumed(state, False)[0]


@idiom
def one_file_that_a_plain_optimizer_has_loaded():
    # As before the changed line has run for the first time: torch drops the keys it does not know.
    state = of_rank_0(checkpoint()[0])
    state["adam"] = {name: state["adam"][name] for name in ("state", "param_groups")}
    return resumed(state, True)[0]


def plain_checkpoint():
    plain = net(seed=3)
    optimizer = adam(plain)
    for step in range(13):
        loss_of(plain, step).backward()
        optimizer.step()
    return {"model": plain.state_dict(), "adam": optimizer.state_dict()}


@idiom
def a_file_of_plain_training():
    return resumed(plain_checkpoint(), True)[0]


@idiom
def a_file_of_the_other_way():
    state = plain_checkpoint()
    # The entries by which each way knows its own.
    own = {"steps_of_script": 13, "run_of_script": "a"} if MACHINES == 1 else {"round": 1}
    state["adam"]["thinwire"] = own
    return resumed(state, False)[0]


@idiom
def a_file_for_each_rank():
    same = []
    for steps, before_wrapping in ((13, False), (16, False), (13, True)):
        state, end = checkpoint(steps)
        same.append(torch.equal(saved(resumed(state, before_wrapping, steps)[1]), end))
    return {"same": same}


@idiom
def files_of_a_run_that_unfreezes_and_saves_at_its_start():
    def made():
        raw = net(norm=False)
        model = DDP(raw, find_unused_parameters=True)
        return model, adam(raw)

    model, optimizer = made()
    model.module[0].requires_grad_(False)
    train(model, optimizer, range(8))
    model.requires_grad_(True)
    train(model, optimizer, range(8, 19))
    weights, state = through_a_file([model.state_dict(), optimizer.state_dict()])
    train(model, optimizer, range(19, 32))
    end = saved(model)
    for _ in range(2):
        model, optimizer = made()
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)
        state = through_a_file(optimizer.state_dict())
    train(model, optimizer, range(19, 32))
    return {"unchanged": torch.equal(saved(model), end)}


@idiom
def an_optimizer_that_sends():
    def made():
        model = DDP(net(norm=False))
        return model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=0.01)

    model, optimizer = made()
    train(model, optimizer, range(11))
    optimizer.consolidate_state_dict()
    state = optimizer.state_dict() if dist.get_rank() == 0 else None
    weights, state = of_rank_0([model.state_dict(), state])
    model, optimizer = made()
    model.load_state_dict(weights)
    optimizer.load_state_dict(state)
    train(model, optimizer, range(11, 16))
    return {"saved": saved(model), "stats": stats(model)}


# A collective costs nothing.


@idiom
def a_collective_in_every_step():
    model = DDP(net(norm=False))

    def gather(_):
        dist.all_gather([torch.empty(100) for _ in range(dist.get_world_size())], torch.zeros(100))

    train(model, adam(model), range(16), gather)
    return {"stats": stats(model)}


@idiom
def half_precision_hook():
    model = DDP(net(norm=False))
    model.register_comm_hook(None, fp16_compress_hook)
    train(model, adam(model), range(16))
    return {"stats": stats(model), "d": len(vector(model.parameters()))}


@idiom
def sparse_gradients():
    torch.manual_seed(dist.get_rank())
    model = DDP(nn.Embedding(10_000, 8, sparse=True))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(16):
        optimizer.zero_grad()
        model(torch.arange(4) + step + rank()).square().sum().backward()
        optimizer.step()
    return {"stats": stats(model), "saved": saved(model)}


# What cannot work is refused. DDP itself would hang or abort.


def refused(function):
    def run():
        if "thinwire.script.loads" not in sys.modules:
            return None
        try:
            function()
        except ValueError as error:
            return {"error": str(error)}
        return {"error": ""}

    IDIOMS[function.__name__] = run


@refused
def an_optimizer_of_copies():
    model = DDP(net(norm=False))
    copies = [p.detach().clone() for p in model.parameters()]
    optimizer = torch.optim.SGD(copies, lr=0.01)
    for step in range(9):
        model.zero_grad()
        loss_of(model, step + rank()).backward()
        for own, p in zip(copies, model.parameters(), strict=True):
            own.grad = p.grad
        optimizer.step()
        for own, p in zip(copies, model.parameters(), strict=True):
            p.data.copy_(own)


@refused
def checkpoints_of_different_runs():
    state = checkpoint(8 + 8 * (rank() > 0))[0]
    state["adam"].get("thinwire", {})["origin"] = f"run {rank() > 0}"
    resumed(state, False)


def from_the_second_rank(older: int, before_wrapping: bool):
    """The second machine has the checkpoint of step 16, and the first an older one or none."""
    if "thinwire.script.loads" not in sys.modules:
        return None
    states, raw = [checkpoint(older or 1)[0], checkpoint(16)[0]], net()
    optimizer, second = adam(raw), rank() >= ranks() // 2
    model = None if before_wrapping else DDP(raw)
    if second or older:
        raw.load_state_dict(states[second]["model"])
        optimizer.load_state_dict(states[second]["adam"])
    model = model or DDP(raw)
    for step in range(8):
        optimizer.zero_grad()
        loss = loss_of(model, 2 * step + rank())
        if before_wrapping:
            dist.all_reduce(loss.detach().clone())
        loss.backward()
        optimizer.step()
    steps = max(int(held["step"]) for held in optimizer.state.values())
    return {"weights": saved(model), "steps": steps, "rounds": rounds(model)}


@idiom
def a_checkpoint_on_one_machine():
    return from_the_second_rank(0, before_wrapping=True)


@idiom
def a_checkpoint_on_one_machine_after_wrapping():
    return from_the_second_rank(0, before_wrapping=False)


@idiom
def an_older_checkpoint_on_one_machine():
    return from_the_second_rank(8, before_wrapping=True)


# The last: a machine that is refused has counted one optimizer less than the others.
@refused
def different_models():
    model = DDP(nn.Linear(16, 1 + half()))
    train(model, adam(model), range(1))
    score(model.eval())


class Heard(logging.Handler):
    def __init__(self):
        super().__init__(logging.WARNING)
        self.lines = []

    def emit(self, record):
        self.lines.append(record.getMessage())


def found_in(names, ends=lambda result: None):
    """Runs these idioms, and gives each result to `ends`; returns them with their warnings."""
    logging.getLogger("thinwire").addHandler(heard := Heard())
    found = {}
    # thinwire searches all objects for each optimizer, but not the frozen ones. DDP imports this.
    importlib.import_module("torch._dynamo")
    gc.freeze()
    for name in names:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            try:
                result = IDIOMS[name]() or {}
            except Exception:
                result = {"failed": traceback.format_exc()}
        # Lines about the end of an earlier idiom's rounds come when those are freed.
        lines = [line for line in heard.lines if "lacks the last" not in line]
        found[name] = {**result, "told": [str(w.message) for w in caught] + lines}
        ends(result)
        # Each Gloo group that is not freed has a thread which wakes 100 times a second.
        gc.collect()
        heard.lines.clear()
    return found


def main():
    torch.set_num_threads(1)
    other_engine.init_process_group()
    # Subgroups shift the names that torch gives to later ones, on some ranks only.
    dist.new_group([0])
    found = found_in([name for name in sys.argv[2:] if name in IDIOMS] or IDIOMS)
    torch.save(found, Path(sys.argv[1], f"end-{rank()}.pt"))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
