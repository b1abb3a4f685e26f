"""Tracks a sample of the anchor across rounds, to adapt step sizes and to detect divergence.

The anchor is bit-identical on all workers, and the ranks of a site combine their samples. So all
workers reach the same step sizes and the same divergence decision in the same round without
communicating, and so does a replayed run. A worker that was away receives the others' step sizes
and decision, but not their history of updates. Its step sizes may therefore differ for a while,
which harms no replica.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from isal.isal_zlib import crc32
from numpy.typing import NDArray
from torch import Tensor

from thinwire.algorithm.default_method.damping import Damping
from thinwire.algorithm.default_method.divergence import CHECK_INTERVAL, Trend
from thinwire.algorithm.default_method.missing_steps import Boost
from thinwire.algorithm.default_method.non_iid import Comparison, Signs, Skew
from thinwire.algorithm.default_method.rule import Method, State
from thinwire.algorithm.default_method.sample import PerTensor, Sample, Values
from thinwire.algorithm.exchange.all_gather import all_gather
from thinwire.algorithm.outer import Adopt, Average, Evened
from thinwire.algorithm.serialization.frame import BUFFER_PART, HEADER, Address, Kind, seal, unseal
from thinwire.base import host
from thinwire.base.flat import Spans, unwrapped_name
from thinwire.base.schedules import H_at
from thinwire.base.upgrades import upgrade_monitor_history, upgrade_monitor_state
from thinwire.local_steps.worker.settings import Settings
from thinwire.local_steps.worker.site import Site, all_in_site
from thinwire.transport.ranks.base import CommCoroutine, at_site

MONITOR = "monitor"
"""The key of the monitor's state in a `state_dict`, and in the message for a returning worker."""
ALWAYS_BOOSTS = "always_boosts"
"""The key of `State.always_boosts`."""
AGAIN = 20
"""The number of rounds until the second divergence warning. The interval then doubles each time."""
MOST_SENT = 2048
"""The maximum number of tensors whose statistics fit into the message for a returning worker."""
NUMBERS = ("checked", "first", "level", "doubled", "swings")
Record = dict[str, NDArray[Any]]
"""One tensor's part of the fields of a `Trend` and a `Damping`."""


class Monitor:
    """One rank's record of how the global model moves.

    Memory: about 50 bytes on the host per element of the sample; 7 MB for GPT-2.

    Attributes:
        diverged: the round in which the run was first found to diverge; None if it never was.
        comparison: the progress of this worker's comparison of the workers' updates.
        skew: the degree of non-IID data that all workers have established.
    """

    def __init__(self) -> None:
        self._spans = Spans((), ())
        self.diverged: int | None = None
        self._quiet_until = 0
        self._always_boosts = False
        self.skew = Skew.NONE
        self.forget()

    def forget(self) -> None:
        """Resets the history, for weights that are unrelated to the previous ones."""
        self._start: Tensor | None = None
        self._damping: Damping | None = None
        self._trend: Trend | None = None
        self._boost: Boost | None = None
        self.comparison = Comparison()
        # By name, the records of tensors that are frozen, or whose model has just changed.
        self._aside: dict[str, Record] = {}

    def lay_out(self, spans: Spans) -> None:
        """Sets the anchor's tensor layout. It is also called after a script writes to the tensors.

        Each tensor keeps its record: a script may freeze layers in turn, or clip weights in every
        round.
        """
        self._aside = self._aside | {
            name: {field: view.copy() for field, view in record.items()}
            for name, record in self._records(self._trend, self._damping)
        }
        self._start = self._damping = self._trend = self._boost = None
        if spans != self._spans:
            self.comparison = Comparison()
        self._spans, self._sample = spans, Sample.of(spans)

    def compare(self, signs: Signs | None, steps: int, is_whole: bool) -> None:
        """Continues the `comparison` with a round's updates."""
        self.comparison = self.comparison.after(signs, steps, is_whole)

    def set_skew(self, skew: Skew) -> None:
        """Sets `skew`, and restarts the comparison."""
        self.skew = skew
        self.comparison = Comparison()

    def _of_data(self) -> dict[str, Any]:
        """Returns the non-IID detection state as plain data; empty before any comparison."""
        if self.skew is not Skew.NONE:
            return {"data_differs": True, "skew": self.skew.value}
        began = self.comparison.phase or self.comparison.steps
        return {"comparison": self.comparison.to_json()} if began else {}

    def _take_data(self, saved: Mapping[str, Any]) -> None:
        self.skew = Skew(saved["skew"]) if saved.get("data_differs") else Skew.NONE
        self.comparison = Comparison.from_json(saved.get("comparison"))

    def _names(self) -> Iterator[str]:
        # A program may pass the parameters of two models, each with a "weight".
        seen: Counter[str] = Counter()
        for name in map(unwrapped_name, self._spans.names):
            seen[name] += 1
            yield f"{name} {seen[name]}"

    def _records(
        self, trend: Trend | None, damping: Damping | None
    ) -> Iterator[tuple[str, Record]]:
        """Yields each tensor's name, and views of its part of `trend` and `damping`."""
        if trend is None:
            return
        ends = self._sample.counts.cumsum()
        for t, name in enumerate(self._names()):
            one, entries = slice(t, t + 1), slice(ends[t] - self._sample.counts[t], ends[t])
            record = {field: getattr(trend, field)[..., one] for field in NUMBERS}
            record["values"] = trend.values[entries]
            if damping is not None:
                record |= {"factors": damping.factors[one], "earlier": damping.earlier[:, entries]}
            yield name, record

    def _begin(self, start: Values, damps: bool) -> tuple[Trend, Damping | None]:
        """Returns a new trend and damping at a sample, restoring the records set aside earlier."""
        trend = Trend.at(start.copy(), self._sample)
        damping = Damping.at(start, self._sample) if damps else None
        for name, record in self._records(trend, damping) if self._aside else ():
            kept = self._aside.get(name, record)
            # The stored state of a site in a `Bucket` may hold only the factors.
            both = kept.get("values", record["values"]), record["values"]
            low, high = sorted(float(abs(values).max()) for values in both)
            # If weights of a very different magnitude were loaded, that must not count as growth.
            fields = ("factors", "earlier") if high > 4 * low else kept
            for field in record.keys() & kept.keys() & {*fields}:
                if record[field].shape == kept[field].shape:
                    record[field][:] = kept[field]
        return trend, damping

    @property
    def factors(self) -> PerTensor:
        """The damping's factor on each tensor's step size."""
        aside, damping = self._aside, self._damping
        if damping is not None:
            return damping.factors
        return np.array([aside.get(name, {}).get("factors", [1.0])[0] for name in self._names()])

    @property
    def boost(self) -> float:
        """The factor on all step sizes; above 1 only where steps are missing."""
        return 1.0 if self._boost is None else self._boost.factor

    def state(self) -> State:
        """Returns the part of the monitor's state that the default method reads."""
        return State(self.factors, self._boost, self.diverged, self._always_boosts)

    def before_round(self, anchor: Tensor) -> None:
        """Records the anchor's initial sample, unless one is already recorded."""
        if self._trend is None and self._start is None:
            self._start = self._own(anchor)

    def after_round(
        self,
        anchor: Tensor,
        method: Method | None,
        settings: Settings,
        site: Site,
        at: Address,
        lr: float,
    ) -> CommCoroutine[str]:
        """Records a round's result; returns a warning if the run diverges, else "".

        Args:
            anchor: this rank's anchor after the round.
            method: the default method; None if updates are sent unchanged.
            settings: the run's settings.
            site: this rank's site; all its ranks must call this.
            at: this rank's address in its site, in the finished round.
            lr: the learning rate when that round began.
        """
        turns, amid = divmod(at.round + 1, settings.fragments)
        checks, sample = not (amid or turns % CHECK_INTERVAL), self._sample
        if method is None and not checks:
            return ""
        own, found = self._own(anchor), None
        both = own[None] if self._start is None else torch.stack([own, self._start])
        values, start = yield from self._whole(both, site, at)
        if self._trend is None:
            self._trend, self._damping = self._begin(start, method is not None)
            self._start = None
            frozen = sorted(self._aside.keys() - self._names())
            self._aside = {name: self._aside[name] for name in frozen}
        if method is not None:
            damping = self._damping or Damping.at(self._trend.values, sample)
            steps = H_at(settings.H, at.round)
            self._damping, self._boost = method.after_round(
                self.state(), damping, values, sample, at.round, lr, steps
            )
        if checks:
            steps = H_at(settings.H, turns - 1)
            self._trend, found = self._trend.after(values, sample, turns, steps)
        if found is None or at.round < self._quiet_until:
            return ""
        first = self.diverged is None
        self.diverged = at.round if self.diverged is None else self.diverged
        self._quiet_until = 2 * at.round - self.diverged + AGAIN
        name = unwrapped_name(self._spans.names[found.tensor])
        return (
            f"the run {'diverges' if first else 'still diverges'}: the entries of tensor {name!r} "
            f"{found.what}. {_way_out(settings, at.round, first)}"
        )

    def _own(self, anchor: Tensor) -> Tensor:
        index = host.constant(self._sample.index, anchor.device)
        return host.to_cpu(anchor.index_select(0, index))

    def _whole(self, own: Tensor, site: Site, at: Address) -> CommCoroutine[Values]:
        """Returns two samples of the whole replica, given this rank's part of one or both."""
        n = len(self._sample)
        values = np.zeros(2 * n, np.float32)
        for row, entries in zip(values.reshape(2, n), own.numpy(), strict=False):
            row[self._sample.own] = entries
        if site.size > 1:
            places = np.concatenate([self._sample.own + n * row for row in range(len(own))])
            at, most = replace(at, part=BUFFER_PART), HEADER + 4 + 12 * len(values)
            frame = seal(Kind.VECTOR, at, _in_runs(places, values))
            frames = yield from at_site(all_gather(frame, site.rank, site.size, most, far=True))
            for rank, each in enumerate(frames):
                _write_runs(unseal(each, replace(at, rank=rank), Kind.VECTOR)[1], values)
        # Differences of larger values would overflow.
        values.clip(-1e37, 1e37, out=values)
        values[np.isnan(values)] = 0
        return values.reshape(2, n)

    # Saving and loading. The state is equal on all ranks, so any rank can load any other's.

    def state_dict(self) -> dict[str, Any]:
        """Returns the monitor's entry for a worker's state."""
        state: dict[str, Any] = {} if self.diverged is None else {"diverged": self.diverged}
        if (start := self._start) is not None:
            state["start"] = _tensors({"own": self._sample.own}) | {"values": start.clone()}
        if aside := self._aside:
            state["aside"] = {name: _tensors(record) for name, record in aside.items()}
        for part, held in (("trend", self._trend), ("brake", self._damping)):
            if held is not None:
                state[part] = _tensors(vars(held))
        if (boost := self._boost) is not None:
            arrays = _tensors({"values": boost.values, "earlier": boost.earlier})
            state["boost"] = {**vars(boost), **arrays}
        state |= self._of_data()
        return {MONITOR: state | {ALWAYS_BOOSTS: self._always_boosts}} if state else {}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Restores the monitor from a worker's state; resets it if no entry fits these tensors."""
        state = upgrade_monitor_state(saved.get(MONITOR, {}))
        self.forget()
        self.diverged, self._quiet_until = state.get("diverged"), 0
        self._take_data(state)
        self._always_boosts = state[ALWAYS_BOOSTS]
        start, trend, damping = (
            _arrays(state.get(part, {})) for part in ("start", "trend", "brake")
        )
        self._aside = {name: _arrays(record) for name, record in state.get("aside", {}).items()}
        if start and np.array_equal(start["own"], self._sample.own):
            self._start = torch.from_numpy(start["values"])
        lengths = len(self._sample), len(self._spans.names)
        if trend and (len(trend["values"]), len(trend["first"])) == lengths:
            self._trend = Trend(**trend)
            self._damping = Damping(**damping) if damping else None
            if boost := state.get("boost"):
                arrays = _arrays({name: boost[name] for name in ("values", "earlier")})
                # A stored state may have more fields.
                numbers = {name: boost[name] for name in ("factor", "moves", "steps", "lr")}
                self._boost = Boost(arrays["values"], arrays["earlier"], **numbers)

    def agree_in_site(self, site: Site, at: Address) -> CommCoroutine[None]:
        """Resets the monitor unless a site's ranks loaded equal states: updates must agree."""
        seen = self._trend and crc32((self._damping or self._trend).values.tobytes())
        own: dict[str, Any] = {"seen": seen, "aside": len(self._aside), "diverged": self.diverged}
        own |= {"boost": self._boost and [self._boost.factor, self._boost.moves]}
        own |= {"compared": crc32(repr(self._of_data()).encode()), "skew": self.skew.value}
        infos = yield from all_in_site(own | {ALWAYS_BOOSTS: self._always_boosts}, site, at)
        self._always_boosts = any(info[ALWAYS_BOOSTS] for info in infos)
        if any(info != infos[0] for info in infos):
            self.forget()
            self.skew = max((Skew(info["skew"]) for info in infos), key=list(Skew).index)
            self.diverged = next((i["diverged"] for i in infos if i["diverged"] is not None), None)

    def to_json(self) -> dict[str, Any]:
        """Returns the state that a returning worker needs to adopt the others' step sizes."""
        told: dict[str, Any] = {ALWAYS_BOOSTS: self._always_boosts}
        if self._damping is None or self._trend is None:
            return {MONITOR: told}
        told |= {"diverged": self.diverged, **self._of_data()}
        if len(self.factors) <= MOST_SENT:
            told |= {name: getattr(self._trend, name).tolist() for name in NUMBERS}
            told |= {"factors": self.factors.tolist(), "boost": self.boost}
            if self._boost is not None:
                told["lr"] = self._boost.lr
        return {MONITOR: told}

    def catch_up(
        self, received: Mapping[str, Any], anchor: Tensor, site: Site, at: Address
    ) -> CommCoroutine[None]:
        """Continues from another worker's anchor and the result of that worker's `to_json`."""
        told = upgrade_monitor_history(received.get(MONITOR, {}))
        self.forget()
        self.diverged = told.get("diverged", self.diverged)
        self._take_data(told)
        self._always_boosts = told[ALWAYS_BOOSTS]
        if "factors" in told:
            values, _ = yield from self._whole(self._own(anchor)[None], site, at)
            self._trend = Trend(values, *(np.array(told[n]) for n in NUMBERS))
            self._damping = replace(
                Damping.at(values, self._sample), factors=np.array(told["factors"])
            )
            if "lr" in told or told.get("boost", 1.0) > 1:
                self._boost = replace(Boost.at(values, told["boost"]), lr=told.get("lr", 0.0))


def _in_runs(places: NDArray[Any], values: Values) -> bytes:
    """Encodes the values at `places`, preceded by the start and length of each run of indices.

    Example:
        >>> _write_runs(_in_runs(np.array([1, 2, 4]), np.arange(5.0)), found := np.zeros(5))
        >>> _write_runs(_in_runs(np.arange(0), np.arange(5.0)), found)
        >>> found.tolist()
        [0.0, 1.0, 2.0, 0.0, 4.0]
    """
    firsts = np.flatnonzero(np.diff(places, prepend=-2) != 1)
    runs = np.array([len(firsts), *places[firsts], *np.diff(firsts, append=len(places))], "<i4")
    return b"".join((runs.tobytes(), values[places].astype("<f4").tobytes()))


def _write_runs(body: host.Bytes, values: Values) -> None:
    words = np.frombuffer(body, "<i4")
    starts, lengths, sent = np.split(words[1:], [words[0], 2 * words[0]])
    shifts = np.repeat(starts - (lengths.cumsum() - lengths), lengths)
    values[np.arange(len(sent)) + shifts] = sent.view("<f4")


def _tensors(arrays: Record) -> dict[str, Tensor]:
    return {name: torch.from_numpy(array.copy()) for name, array in arrays.items()}


def _arrays(tensors: Mapping[str, Tensor]) -> Record:
    return {name: host.to_cpu(tensor).numpy().copy() for name, tensor in tensors.items()}


def _way_out(settings: Settings, round: int, first: bool) -> str:
    """Returns the end of a divergence warning: thinwire's response, and advice for the user."""
    advice = "from an earlier checkpoint with a lower learning rate"
    if isinstance(settings.outer, Evened) and first:
        return (
            f"From round {round + settings.fragments} on, all workers fall back to the plain mean: "
            f"no update is orthogonalized or scaled. If the loss stays high, resume {advice}"
        )
    if isinstance(settings.outer, Evened):
        return f"The plain mean has not helped. Resume {advice}, or a larger batch on each worker"
    outer = getattr(settings.exchange, "outer", settings.outer)
    others = [] if outer in (Average(), Adopt()) else [f"a shorter outer step than {outer!r}"]
    others += ["late=0"] * bool(settings.late) + ["a lower H", "less compression"]
    return f"Resume {advice}, or start again with one of these: {'; '.join(others)}"
