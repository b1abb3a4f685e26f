"""The settings of a `LocalSGD`, as one immutable value with consistency checks.

All ranks compare the result of `Settings.to_json` before the first round.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from thinwire.algorithm.compress import Compressor, Identity, compressor_of
from thinwire.algorithm.exchange import Exchange
from thinwire.algorithm.exchange.auto import default_exchange
from thinwire.algorithm.ledger import Ledger
from thinwire.algorithm.nonfinite import check_policy
from thinwire.algorithm.outer import Adopt, Average, Outer
from thinwire.base.arguments import in_range, of_kind, one_of, whole
from thinwire.base.schedules import (
    H_at,
    HSchedule,
    RandomGaps,
    Stages,
    Timed,
    check_schedule,
    schedule_json,
    staged,
)
from thinwire.base.watch import Watch
from thinwire.errors import ConfigError

OWNER = "LocalSGD"
"""The class that errors name, since a user gives these settings to it."""
Buffers = Literal["auto", "local", "average", "broadcast"]
Late = int | Literal["auto"]
OuterOn = Literal["model", "cpu"]
ResidualDtype = Literal["float32", "bfloat16"]
Source = Literal["script", "command line", "stored run", "default"]
"""The source of a setting's value. The run on a hub counts as a stored run."""
METHOD = ("compressor", "exchange", "outer")
"""The settings that tell one preset from another."""


@dataclass(frozen=True)
class Settings:
    """How a worker's rounds work. `LocalSGD` takes each field as an argument, and explains it."""

    H: HSchedule
    compressor: Compressor
    exchange: Exchange
    outer: Outer
    seed: int
    buffers: Buffers
    clear_residual_at_drop: float | None
    watch: Watch
    due: Callable[[int], bool] | None
    ledger: Ledger | None
    late: Late
    fragments: int
    outer_on: OuterOn
    residual: ResidualDtype
    seconds: float | None = None
    """A hub's limit on the duration of a round in seconds, which applies in addition to H."""
    sources: Mapping[str, Source] = field(default_factory=dict, compare=False)
    preset: str = field(default="", compare=False)
    """The name of the preset that matches this method; "" if there is none."""

    @staticmethod
    def of(options: Mapping[str, Any]) -> Settings:
        """Builds the settings from the result of `resolve`, with defaults in place of None."""
        own = dict(options)
        own["H"] = staged(own["H"])
        compressor, exchange = own["compressor"], own["exchange"]
        own["compressor"] = Identity() if compressor is None else compressor_of(compressor)
        own["exchange"] = default_exchange(own["compressor"]) if exchange is None else exchange
        handed = isinstance(exchange, Exchange) and exchange.hands_anchor
        own["outer"] = own["outer"] or (Adopt() if handed else Average())
        own["watch"] = Watch() if own["watch"] is None else own["watch"]
        return Settings(**own)

    @property
    def timed(self) -> Timed | None:
        """The time after which a round is due, if there is one."""
        if isinstance(self.H, Timed):
            return self.H
        return None if self.seconds is None else Timed(self.seconds)

    @property
    def stages(self) -> Stages | None:
        """The schedule of H and `late`, if H is "auto" or replays such a schedule."""
        return self.H if isinstance(self.H, Stages) else None

    @property
    def auto_stages(self) -> Stages | None:
        """The schedule so far, if H is "auto"."""
        return self.stages if self.stages and self.stages.auto else None

    @property
    def overlaps(self) -> bool:
        """Whether a round may overlap local steps."""
        return bool(self.late or self.stages)

    def late_at(self, round: int, auto: int = 0) -> int:
        """Returns by how many steps a round is late; `auto` is the choice of late="auto"."""
        late = self.stages.at(round).late if self.stages else self.late
        if not (late := auto if isinstance(late, str) else late):
            return 0
        # The next round of these tensors starts from this one's result.
        return min(late, H_at(self.H, round // self.fragments + 1))

    @property
    def state_in_parts(self) -> bool:
        """True if rounds may overlap, or `fragments` or a bfloat16 residual is set."""
        return self.overlaps or (self.fragments, self.residual) != (1, "float32")

    def is_typed(self, name: str) -> bool:
        """Returns whether the user set a setting on the command line."""
        return self.sources.get(name) == "command line"

    def is_open(self, name: str) -> bool:
        """Returns whether a setting was left at its default, so that the worker may choose it."""
        return self.sources.get(name) == "default"

    def changed(self, source: Source, **values: Any) -> Settings:
        """Returns a copy with new values, and records `source` as the source of each change."""
        new = {name: source for name, value in values.items() if value != getattr(self, name)}
        preset = "" if new.keys() & METHOD else self.preset
        return replace(self, **values, sources={**self.sources, **new}, preset=preset)

    @property
    def in_step(self) -> bool:
        """Whether all workers end each round together, with one model."""
        return self.exchange.replicates and self.exchange.sync_mode == "synchronous"

    @property
    def shares_all_buffers(self) -> bool:
        """Whether each round sends all floating-point buffers."""
        return self.buffers in ("average", "broadcast")

    def check(self, shards: int = 1) -> None:
        """Raises a ConfigError if a setting is invalid, or two settings conflict.

        Args:
            shards: the number of ranks that hold one replica together.
        """
        one_of(OWNER, "buffers", self.buffers, ("auto", "local", "average", "broadcast"))
        one_of(OWNER, "outer_on", self.outer_on, ("model", "cpu"))
        one_of(OWNER, "residual", self.residual, ("float32", "bfloat16"))
        check_schedule(self.H)
        whole(OWNER, "seed", self.seed, 0, (1 << 63) - 1)
        if self.clear_residual_at_drop is not None:
            in_range(OWNER, "clear_residual_at_drop", self.clear_residual_at_drop, 0.0, 1.0)
        for name, kind in (("compressor", Compressor), ("exchange", Exchange), ("outer", Outer)):
            of_kind(OWNER, name, getattr(self, name), kind)
        self._check_exchange()
        check_overlap(self.H, self.exchange, self.late, self.fragments)
        self._check_stages()
        of_kind(OWNER, "watch", self.watch, Watch)
        check_policy(self.watch, self.exchange)
        if isinstance(self.H, Timed) and self.late and shards > 1:
            raise ConfigError(
                f"late={self.late!r} with H={self.H!r}: {shards} ranks hold one replica together, "
                "and would apply a round after different steps; leave out late, or give a number "
                "for H"
            )

    def _check_stages(self) -> None:
        if self.stages and (self.late or self.fragments > 1):
            raise ConfigError(
                f"H={self.H!r} chooses the overlap, too: leave out late={self.late!r} and "
                f"fragments={self.fragments}, or give a number for H"
            )
        if self.stages and not self.in_step:
            raise ConfigError(
                f"H={self.H!r} needs rounds that all workers end together with one model, which "
                f"{self.exchange!r} does not have: give a number for H"
            )

    def _check_exchange(self) -> None:
        exchange = self.exchange
        plain = Adopt() if exchange.hands_anchor else Average()
        if not exchange.replicates and self.outer != plain:
            raise ConfigError(
                f"{exchange!r} moves the model of each worker separately, and works only with the "
                f"plain outer step: use outer={plain!r} in place of {self.outer!r}"
            )
        if self.shares_all_buffers and exchange.sync_mode != "synchronous":
            raise ConfigError(
                f"buffers={self.buffers!r}: with {exchange!r} there is no step at which all "
                "workers could exchange buffers; leave it out, or use buffers='local'"
            )
        if isinstance(self.H, RandomGaps) and exchange.sync_mode == "synchronous":
            raise ConfigError(
                f"{exchange!r} receives from all workers in the same step, which H={self.H!r} "
                "would never reach; use Asynchronous(), or give a number for H"
            )
        if isinstance(self.H, Timed) and exchange.sync_mode == "scheduled":
            raise ConfigError(
                f"with {exchange!r} all ranks must know at which step each one sends, which "
                f"H={self.H!r} leaves to the clock. Give a number for H, or train with a hub"
            )
        if self.due is not None and exchange.sync_mode != "asynchronous":
            raise ConfigError(
                f"{exchange!r} needs all workers to communicate at the same steps; due= works only "
                "with exchange=Hub()"
            )
        if self.ledger is not None and exchange.hands_anchor:
            raise ConfigError(
                f"a Ledger does not work with {exchange!r}, which mixes other workers' updates "
                "into the model. Remove ledger=, or use a synchronous exchange such as Auto()"
            )

    def to_json(self, N: int, shards: int = 1) -> dict[str, Any]:
        """Returns, as plain data, the settings that all ranks must share.

        Args:
            N: the number of workers.
            shards: the number of ranks of each worker.
        """
        return {
            **({} if shards == 1 else {"shards": shards}),
            **({} if self.late == 0 else {"late": self.late}),
            **({} if self.fragments == 1 else {"fragments": self.fragments}),
            "H": schedule_json(self.H),
            "compressor": self.compressor.to_json(),
            "exchange": self.exchange.to_json(),
            "outer": self.outer.to_json(),
            "seed": self.seed,
            # A run stored with "auto" resumes with "local", and vice versa; see `handshake`.
            "buffers": "local" if self.buffers == "auto" else self.buffers,
            "clear_residual_at_drop": self.clear_residual_at_drop,
            "N": N,
        }


def check_overlap(H: HSchedule, exchange: Exchange, late: int | str, fragments: int) -> None:
    """Raises a ConfigError if `late` or `fragments` is out of range for this H and exchange."""
    whole(OWNER, "fragments", fragments, 1, 1 << 16)
    if isinstance(late, str):
        one_of(OWNER, "late", late, ("auto",))
    else:
        whole(OWNER, "late", late, 0, 1 << 20)
    if (late or fragments > 1) and exchange.sync_mode != "synchronous":
        raise ConfigError(
            f"late={late!r}, fragments={fragments}: {exchange!r} has no rounds in which all "
            "workers take part; leave out late and fragments, or use the default exchange, Auto()"
        )
    if isinstance(H, Timed):
        _check_timed_overlap(H, late, fragments)
    if not isinstance(H, int):
        return
    if not isinstance(late, str) and late > H:
        raise ConfigError(
            f"late={late} with H={H}: the next round of a tensor begins after H steps, and its "
            f"last one must have ended by then; give late={H} or less"
        )
    if fragments > max(1, H):
        raise ConfigError(
            f"fragments={fragments} with H={H}: fragments are sent one at a step, so there can be "
            f"at most H of them; give fragments={H} or fewer"
        )


def _check_timed_overlap(H: Timed, late: int | str, fragments: int) -> None:
    """Raises a ConfigError if `late` or `fragments` cannot be combined with timed rounds."""
    if isinstance(late, int) and late:
        raise ConfigError(
            f"late={late} with H={H!r}: each worker takes another number of steps while a round is "
            "on its way. Give late='auto': each worker then applies the result as soon as it "
            "arrives"
        )
    if fragments > H.at_most:
        raise ConfigError(
            f"fragments={fragments} with H={H!r}: fragments are sent one at a step, so there can "
            f"be at most at_most={H.at_most} of them"
        )
    if H.as_if is not None and (late or fragments > 1):
        raise ConfigError(
            f"Timed(as_if={H.as_if}) cannot be combined with late={late!r}, fragments={fragments}. "
            "Leave out as_if, or late and fragments"
        )
