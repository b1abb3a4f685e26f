"""Programs with a loop of their own. None of them asks in which way it trains."""

from __future__ import annotations

import copy
import time
from typing import Any

import torch
from torch import nn

import thinwire as tw
from tests.integration.groups.ways import H, Me, net
from thinwire import version
from thinwire.algorithm.exchange.consensus import digest
from thinwire.trainers.site_ddp import SiteDDP


class Loop:
    """A model, its optimizer, and batches of this worker's own."""

    def __init__(
        self, me: Me, model: nn.Module | None = None, lr: float = 0.05, data: int | None = None,
        attach: bool = False, together: bool = True, **settings: Any,
    ) -> None:  # fmt: skip
        self.me, self.model, self.steps = me, net() if model is None else model, 0
        trained = [p for p in self.model.parameters() if p.requires_grad]
        inner = torch.optim.SGD(trained, lr=lr, momentum=0.5)
        settings = me.placed(**{**me.method(), **settings})
        self._called = SiteDDP(self.model, settings["site"], {}) if me.each > 1 else self.model
        self.optimizer = (tw.attach if attach else tw.LocalSGD)(self.model, inner, **settings)
        self._stepped = inner if attach else self.optimizer
        self.draws = torch.Generator().manual_seed(100 + (me.process if data is None else data))
        if together:
            me.meet("joined")

    def step(self, factor: float = 1.0, pause: float = 0.0) -> None:
        x = torch.randn(8, 16, generator=self.draws)
        self._stepped.zero_grad()
        (factor * (self._called(x) - x[:, :2]).square().mean()).backward()
        time.sleep(pause)
        self._stepped.step()
        self.steps += 1

    def train(self, rounds: int, **how: float) -> list[float]:
        while self.optimizer.round < rounds:
            self.step(**how)
        return self.held()

    def held(self) -> list[float]:
        return values(self.model.parameters())


def values(tensors: Any) -> list[float]:
    return torch.cat([t.detach().flatten() for t in tensors]).tolist()


def loss_of(weights: list[float]) -> float:
    model, x = net(), torch.randn(512, 16, generator=torch.Generator().manual_seed(1))
    nn.utils.vector_to_parameters(torch.tensor(weights), model.parameters())
    with torch.no_grad():
        return float((model(x) - x[:, :2]).square().mean())


def trains(me: Me, rounds: int = 20, **settings: Any) -> dict[str, Any]:
    loop = Loop(me, **settings)
    loop.train(rounds)
    with loop.optimizer.agreed_model():
        agreed = loop.held()
    residual = loop.optimizer.worker.state.exchange_state["residual"]
    return {"agreed": agreed, "residual": str(residual.dtype)}


def names_no_exchange(me: Me, **settings: Any) -> dict[str, Any]:
    loop = Loop(me, exchange=None, **settings)
    loop.train(20)
    with loop.optimizer.agreed_model():
        return {"agreed": loop.held(), "exchange": type(loop.optimizer.exchange).__name__}


def has_another_release(me: Me, release: str, number: int) -> dict[str, Any]:
    """Trains, with worker 1 as that release. In a bucket, worker 0 creates the run."""
    if me.rank == 1:
        version.__version__, version.COMPATIBILITY = release, number
        if me.way == "bucket":
            me.meet("created")
    loop = Loop(me, together=False)
    if me.rank == 0 and me.way == "bucket":
        me.meet("created")
    if me.way != "elastic":
        return {}
    me.meet("joined")
    loop.train(20)
    with loop.optimizer.agreed_model():
        return {"agreed": loop.held()}


def has_the_changed_line(me: Me, steps: int) -> dict[str, Any]:
    """A script for DDP that resumes from its file, if that is there."""
    model = tw.DistributedDataParallel(net(), group=me.group(), H=H)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.02)
    if (file := me.folder / f"checkpoint-{me.process}.pt").exists():
        weights, state = torch.load(file)
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)
    draws = torch.Generator().manual_seed(10 * me.life + me.process)
    numbers = iter(range(steps))  # No closing round runs, so it saves between two rounds.
    for step in numbers:
        x = torch.randn(8, 16, generator=draws)
        optimizer.zero_grad()
        (model(x) - x[:, :2]).square().mean().backward()
        optimizer.step()
        if step == 0:
            me.meet("joined")
        if step == steps - 1:
            own = values(model.parameters())
            scored, saved = values(model.eval().parameters()), values(model.state_dict().values())
            torch.save((model.state_dict(), optimizer.state_dict()), file)
    moments = int(optimizer.state[model.module[0].weight]["step"])
    model.finish()
    model.rounds[0].leave()
    return {"own": own, "scored": scored, "saved": saved, "moments": moments}


def is_made(me: Me, **settings: Any) -> None:
    Loop(me, **settings)


def reads_between_rounds(me: Me) -> dict[str, Any]:
    loop = Loop(me)
    agreed = loop.train(3)
    loop.step()
    own, state = loop.held(), values(loop.model.state_dict().values())
    with loop.optimizer.agreed_model():
        shown = loop.held()
    return {"agreed": agreed, "own": own, "state": state, "shown": shown, "after": loop.held()}


def exports(me: Me) -> dict[str, Any]:
    from safetensors.torch import load_file

    from thinwire.snapshots.export import export

    loop, disk = Loop(me), disk_of(me)
    with tw.Snapshots(disk / "snapshots") as snapshots:
        snapshots.resume(loop.model, loop.optimizer)
        for step in range(7):
            loop.step()
            snapshots.after_step()
            if step == 5:
                agreed = loop.held()
        snapshots.export(disk / "live")
    me.meet("saved")
    export(disk / "snapshots", disk / (later := f"later-{me.process}"))
    files = [load_file(disk / name / "model.safetensors") for name in ("live", later)]
    names = list(loop.model.state_dict())
    return {"agreed": agreed, "exported": [values(file[n] for n in names) for file in files]}


def disk_of(me: Me) -> Any:
    """Ranks of a process group write one set of snapshots; other workers each have their own."""
    return me.folder / ("disk" if me.way == "process group" else f"disk-{me.rank}")


def changes(me: Me, after: int, who: Any = (0, 1), freezes: bool = False) -> dict[str, Any]:
    loop = Loop(me, lr=1e-4)
    loop.train(after)
    me.meet("trained")
    if me.rank in who and freezes:
        loop.model[0].requires_grad_(False)
    elif me.rank in who:
        loop.model.load_state_dict(net(seed=7).state_dict())
    before = loop.steps
    try:
        return {"end": loop.train(after + 3)}
    except tw.ConfigError as error:
        return {"error": str(error), "steps": loop.steps - before}


def goes_on_without_one(me: Me) -> Any:
    # Two of three make a quorum, and the third can join only while they train.
    loop = Loop(me, lr=1e-5, together=False)
    group = loop.optimizer.runner.group
    while len(group.standing.history.names(loop.optimizer.round - 1)) < me.N:
        loop.step(pause=0.05)
    if me.rank == 0:
        loop.model.load_state_dict(net(seed=7).state_dict())
    try:
        return loop.train(loop.optimizer.round + 3)
    except tw.ConfigError as error:
        group.close()
        return str(error)


def has_frozen_weights(me: Me) -> list[float]:
    model = net()
    model[0].requires_grad_(False).bias.add_(me.rank)
    if me.way in ("bucket", "hub") and me.rank:
        me.meet("first")  # So that it is known whose weights count.
    settings = me.placed(**me.method())
    inner = torch.optim.SGD(model[2].parameters(), lr=0.1)
    tw.LocalSGD(model, inner, **settings)
    me.meet("first", 1)
    return values(model[0].parameters())


def finishes(me: Me, loads: Any = None) -> dict[str, Any]:
    loop = Loop(me)
    last = loop.train(3)
    loop.step()
    loaded = None if loads is None else net(loads[me.rank]).state_dict()
    if loaded is not None:
        loop.model.load_state_dict(loaded)
    loop.optimizer.finish()
    loop.optimizer.finish()
    loop.optimizer.leave()
    state = values(loop.model.state_dict().values())
    return {"last": last, "end": loop.held(), "state": state, "round": loop.optimizer.round}


def kept(loop: Loop) -> dict[str, Any]:
    optimizer = loop.optimizer
    momenta = values(s["momentum_buffer"] for s in optimizer.state.values())
    return {"round": optimizer.round, "residual": optimizer.residual.tolist(), "momenta": momenta}


def resumes_by_snapshots(me: Me, rounds: int) -> dict[str, Any]:
    loop = Loop(me, net(me.life - 1))
    with tw.Snapshots(disk_of(me), every=2) as snapshots:
        began = snapshots.resume(loop.model, loop.optimizer, draws=loop.draws) and kept(loop)
        me.meet("resumed")
        while loop.optimizer.round < rounds:
            loop.step()
            snapshots.after_step()
    return {"began": began, "ended": kept(loop), "model": loop.held()}


def resumes_by_state_dict(me: Me, rounds: int) -> dict[str, Any]:
    loop, file, began = Loop(me, net(me.life - 1)), me.folder / f"state-{me.process}.pt", None
    if file.exists():
        saved = torch.load(file)
        # Each order is right.
        for part in ("model", "optimizer")[:: 1 if me.rank else -1]:
            getattr(loop, part).load_state_dict(saved[part])
        loop.draws.set_state(saved["draws"])
        began = kept(loop)
    me.meet("resumed")
    loop.train(rounds)
    states = {part: getattr(loop, part).state_dict() for part in ("model", "optimizer")}
    torch.save({**copy.deepcopy(states), "draws": loop.draws.get_state()}, file)
    return {"began": began, "ended": kept(loop), "model": loop.held()}


def by_the_clock(me: Me) -> dict[str, Any]:
    loop = Loop(me, H=tw.Timed(seconds=0.3))
    return {"end": loop.train(4, pause=0.01 + 0.09 * me.rank), "steps": loop.steps}


def is_bounded(me: Me, rates: list[float], bound: Any) -> list[float]:
    # A hub has its bound itself.
    settings = {} if me.way == "hub" else {"exchange": tw.Gather(bound=bound)}
    loop = Loop(me, lr=rates[me.rank], **settings)
    for round in range(1, 4):
        # A hub compares an update with those that came before it.
        for turn in range(me.N) if me.way == "hub" else [me.rank]:
            if turn == me.rank:
                loop.train(round)
            if me.way == "hub":
                me.meet(f"turn-{round}-{turn}")
    return loop.held()


def meets_a_nan(me: Me, **settings: Any) -> dict[str, Any]:
    loop = Loop(me, **settings)
    loop.train(2)
    before = values(loop.optimizer.worker.params)
    try:
        loop.step(factor=float("nan") if me.rank else 1.0)
        return {"end": loop.train(5)}
    except tw.NonFiniteError as error:
        kept = loop.optimizer.anchor.tolist() == before
        loop.optimizer.leave()
        return {"error": str(error), "kept": kept}


def shares_buffers(me: Me) -> list[float]:
    model = nn.Sequential(nn.BatchNorm1d(16, affine=False), *net())
    Loop(me, model, buffers="average").train(3)
    return model[0].running_mean.tolist()


def normed() -> nn.Module:
    return nn.Sequential(nn.BatchNorm1d(16, affine=False), *net(), nn.BatchNorm1d(2))


def has_statistics(me: Me) -> dict[str, Any]:
    loop = Loop(me, model := normed())
    loop.train(3)
    read = {"at round": values(model.state_dict().values())}
    loop.step()
    read |= {"own": values(model.buffers()), "state": values(model.state_dict().values())}
    # As a program does that evaluates other weights.
    saved = copy.deepcopy(model.state_dict())
    model.load_state_dict({name: value + 1 for name, value in saved.items()})
    model.load_state_dict(saved)
    with loop.optimizer.agreed_model():
        read["shown"] = values(model.state_dict().values())
        read["shown buffers"] = values(model.buffers())
    read["own again"] = values(model.buffers())
    loop.optimizer.sync()
    if me.way == "hub":
        me.meet("all is sent")
        loop.optimizer.sync()
    read["end"] = {name: buffer.tolist() for name, buffer in model.named_buffers()}
    if me.way != "hub":
        with torch.no_grad():
            model[1].bias.fill_(me.rank)
            model[0].running_mean.fill_(me.rank)
        loop.optimizer.finish()
        read["loaded"] = model[0].running_mean.tolist()
    return read


def resumes_statistics(me: Me) -> dict[str, Any]:
    """Saves in its first life; in its second it loads the model after the optimizer."""
    loop, file = Loop(me, model := normed()), me.folder / f"saved-{me.process}"
    if me.life == 1:
        loop.train(1)
        stale = copy.deepcopy(model.state_dict())
        loop.train(3)
        me.meet("all is sent")
        loop.optimizer.sync()
        # Workers that come and go continue from the group's model, whatever the checkpoint holds.
        own = model.state_dict() if me.way == "process group" else stale
        torch.save([loop.optimizer.state_dict(), own], file)
    elif me.way != "elastic" or me.rank == 0:
        saved = torch.load(file, weights_only=True)
        loop.optimizer.load_state_dict(saved[0])
        model.load_state_dict(saved[1])
    found = {"first": values(model.buffers())}
    me.meet("read")
    if me.life == 2:
        # The elastic worker that has loaded nothing receives the state of the other.
        model.eval()
        loop.train(6)
        found["later"] = values(model.buffers())
    return found


def wide(rank: int, group: Any, exchange: Any) -> tuple[nn.Module, tw.LocalSGD, Any]:
    """Returns a model whose statistics and updates need several messages, and its data."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(2, 40_000), nn.BatchNorm1d(40_000), nn.BatchNorm1d(40_000))
    inner = torch.optim.SGD(model.parameters(), lr=0.05)
    optimizer = tw.LocalSGD(model, inner, group=group, exchange=exchange)
    return model, optimizer, torch.randn(2, 4, 2, generator=torch.Generator().manual_seed(rank))


def ended(model: nn.Module, optimizer: tw.LocalSGD) -> list[Any]:
    return [digest(t) for t in model.state_dict().values()] + [optimizer.stats.sent["BUFFERS"]]


def has_wide_statistics(me: Me, exchanges: list[Any]) -> list[Any]:
    found = []
    for exchange in exchanges:
        model, optimizer, batches = wide(me.rank, me.group(), exchange)
        for x in batches:
            model(x)[0].sum().backward()
            optimizer.step()
        found.append(ended(model, optimizer))
    return found


def has_a_codebook(me: Me) -> list[float]:
    loop = Loop(me, model := nn.Sequential(*net()))
    model.register_buffer("codebook", torch.zeros(2))
    for _ in range(3 * H):
        model.codebook += me.rank + 1
        loop.step()
    return model.codebook.tolist()


def gives_parameters(me: Me) -> dict[str, Any]:
    model, draws = nn.Sequential(*net(), nn.BatchNorm1d(2)), torch.Generator().manual_seed(me.rank)
    inner = torch.optim.SGD(model.parameters(), lr=0.05)
    optimizer = tw.LocalSGD(model.parameters(), inner, group=me.group(), H=H)
    me.meet("joined")
    states = []
    for _ in range(2 * H + 1):
        model(torch.randn(8, 16, generator=draws)).square().mean().backward()
        optimizer.step()
        states.append(values(model.state_dict().values()))
    return {"at round": states[-2], "state": states[-1]}


def has_two_optimizers(me: Me) -> dict[str, Any]:
    model, draws = net(), torch.Generator().manual_seed(me.rank)
    both = [
        tw.LocalSGD(own, kind(own, lr=0.05), group=me.group(), **me.method())
        for kind, layer in ((torch.optim.SGD, model[0]), (torch.optim.AdamW, model[2]))
        for own in [list(layer.parameters())]
    ]
    for _ in range(5):
        agreed = values(model.parameters())
        model.zero_grad()
        model(torch.randn(8, 16, generator=draws)).square().mean().backward()
        for optimizer in both:
            optimizer.step()
    saved = values(model.state_dict().values())
    return {"agreed": agreed, "saved": saved, "own": values(model.parameters())}


def trains_a_hidden_matrix(me: Me, **settings: Any) -> dict[str, Any]:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(16, 64), nn.Linear(64, 32), nn.Tanh(), nn.Linear(32, 2))
    loop = Loop(me, model, **settings)
    loop.train(2)
    before = model[1].weight.detach().clone()
    loop.train(3)
    singular = torch.linalg.svdvals(model[1].weight.detach() - before)
    return {"weight": model[1].weight.tolist(), "spread": float(singular[0] / singular.median())}
