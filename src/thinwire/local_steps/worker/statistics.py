"""Shares the running statistics of normalization layers, for the default `buffers="auto"`.

A layer is included if it has `track_running_stats`, as BatchNorm and InstanceNorm do. So all
workers find the same layers without communicating, and a model without such a layer sends nothing.
A worker keeps the statistics of the last round along with the anchor. In a round it sends the
layers that have changed since, and receives their means over the workers.

Unlike the buffers of `buffers="average"`, statistics are not divided among the ranks of a site:
the first rank's values are used, as under `DistributedDataParallel`. A late round leaves the
model's own statistics alone, since adding later steps to a mean could make a variance negative.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.algorithm.exchange import RoundContext
from thinwire.algorithm.exchange.chain import broadcast
from thinwire.algorithm.exchange.statistics import agree_beside, no_exchange, statistics_rule
from thinwire.algorithm.serialization.frame import BUFFER_PART, Address
from thinwire.algorithm.serialization.statistics import Layers
from thinwire.base import flat, host
from thinwire.base.flat import Spans, unwrapped_name
from thinwire.base.private_apis.torch import own_buffers, own_parameters
from thinwire.base.warning import log_warning, warn
from thinwire.local_steps.worker.buffers import SharedBuffers
from thinwire.local_steps.worker.other_buffers import OtherBuffers
from thinwire.local_steps.worker.parameters import Given
from thinwire.local_steps.worker.settings import Settings
from thinwire.local_steps.worker.site import Named, Site, fail_together
from thinwire.transport.ranks import CommCoroutine
from thinwire.transport.ranks.base import at_site

STATISTICS = "statistics"
"""The key in a worker's state that holds the statistics of the last round, by name."""
FIRST = {"running_mean": 0.0, "running_var": 1.0, "num_batches_tracked": 0.0}
"""The statistics of a layer, with their initial values."""
Layout = list[list[list[Any]]]
"""For each layer: name, shape and dtype of each of its statistics, as JSON."""


class Layer:
    """The statistics of one normalization layer.

    Args:
        module: the layer.
        names: maps each statistic's name in the layer to its name in the model.
    """

    def __init__(self, module: nn.Module, names: Mapping[str, str]) -> None:
        self.module, self.names = module, names
        self._held: dict[str, Tensor] = {leaf: getattr(module, leaf) for leaf in names}
        self.size = sum(t.numel() for t in self._held.values())

    def tensors(self) -> list[Tensor]:
        """Returns the layer's current buffers, which `module.to()` replaces.

        For a buffer that was removed or resized, it returns the old tensor, so that rounds leave
        the new one alone.
        """
        buffers = own_buffers(self.module)
        for leaf, held in self._held.items():
            now = buffers[leaf] if leaf in buffers else None  # TorchScript has no get().
            if now is not held and now is not None and _is_plain(now) and now.shape == held.shape:
                self._held[leaf] = now
        return list(self._held.values())


def layers_of(given: Given) -> list[Layer]:
    """Returns a model's layers that track running statistics; none if given only parameters."""
    if not isinstance(given, nn.Module):
        return []
    names = {id(buffer): unwrapped_name(name) for name, buffer in given.named_buffers()}
    layers = []
    for module in given.modules() if names else ():
        # A buffer that several layers share belongs to the first of them.
        own = {leaf: names.pop(id(b)) for leaf, b in _statistics(module).items() if id(b) in names}
        if own:
            layers.append(Layer(module, own))
    return layers


def layout_of(layers: Iterable[Layer]) -> Layout:
    """Returns the description of these layers that a hub keeps."""
    return [
        [
            [name, list(t.shape), str(t.dtype).removeprefix("torch.")]
            for name, t in zip(layer.names.values(), layer.tensors(), strict=True)
        ]
        for layer in layers
    ]


def _statistics(module: nn.Module) -> dict[str, Tensor]:
    if not getattr(module, "track_running_stats", False):
        return {}
    held = dict(own_buffers(module).items())
    return {leaf: b for leaf in FIRST if (b := held.get(leaf)) is not None and _is_plain(b)}


def _is_plain(buffer: Tensor) -> bool:
    return type(buffer) is Tensor and not buffer.is_meta


class Statistics(SharedBuffers):
    """A model's running statistics, and their values after the last round.

    Vectors are (b,) float32 on the host. They cover all layers, and each rank of a site holds them
    in full. An empty vector means that nothing has changed.

    Args:
        given: the model or its parameters.
        site: the ranks that hold this replica.
        settings: the worker's settings.

    Attributes:
        sizes: the number of elements in each layer.
        shares: whether the model has statistics that all workers know of.
    """

    def __init__(self, given: Given, site: Site, settings: Settings) -> None:
        self._site, self._in_step = site, settings.in_step
        self._rule = statistics_rule(settings.exchange)
        self._others = OtherBuffers(given) if isinstance(given, nn.Module) else None
        self._saved: Any = None
        self._sends_all = self._warned = False
        self._take(layers_of(given))
        self.shares = bool(self.sizes)
        self.begin()

    def move(self, device: torch.device) -> None:
        """Does nothing, since the global statistics are always on the host."""

    def _take(self, layers: list[Layer]) -> None:
        self._layers, self.sizes = layers, [layer.size for layer in layers]
        names = [name for layer in layers for name in layer.names.values()]
        self.spans = Spans.of_tensors(list(zip(names, self.tensors, strict=True)))
        self._last: Tensor | None = None

    # The model's own values, and those of the last round.

    @property
    def whole(self) -> list[Tensor]:
        """The statistics, in the model's own memory."""
        return [tensor for layer in self._layers for tensor in layer.tensors()]

    @property
    def tensors(self) -> list[Tensor]:
        """The same as `whole`."""
        return self.whole

    @property
    def agreed(self) -> Tensor:
        """The global values after the last round; the model's current values if none are known."""
        return self._usable(self.read()) if self._last is None else self._last

    @property
    def common(self) -> Tensor:
        """The values for a worker that catches up: `agreed` if `shares` is set, else empty."""
        return self.agreed if self.shares else host.empty(0)

    @property
    def known(self) -> Layers:
        """All layers, as they were after the last round."""
        return dict(enumerate(self._split(self.agreed)))

    @property
    def in_training(self) -> bool:
        """Whether a forward pass would now change any of the statistics."""
        return any(layer.module.training for layer in self._layers)

    def __len__(self) -> int:
        return len(self.spans.names)

    def begin(self) -> None:
        """Adopts the model's current statistics as the global ones."""
        self._last = self._usable(self.read())
        if self._others is not None:
            self._others.begin(self.tensors)

    def loaded(self) -> None:
        """Adopts the statistics that the script has loaded together with weights."""
        self.begin()
        self._sends_all = True

    def were_reset(self) -> set[int]:
        """Returns the ids of the statistics that the script has reset for recalibration."""
        reset = set()
        pairs = zip(self._layers, self._split(self.read()), self._split(self.agreed), strict=True)
        for layer, now, agreed in pairs:
            # The layer's batch count is its last element.
            if "num_batches_tracked" in layer.names and now[-1] == 0 < agreed[-1]:
                reset |= {id(tensor) for tensor in layer.tensors()}
        return reset

    def read(self) -> Tensor:
        """Returns the model's current statistics as one vector."""
        if not (tensors := self.tensors):
            return host.empty(0)
        # Concatenate on the device, since each copy to the host synchronizes.
        there = [t.detach().reshape(-1).to(tensors[0].device, torch.float32) for t in tensors]
        return host.to_cpu(torch.cat(there))

    def keep(self, agreed: Tensor) -> None:
        """Stores new global values, rounded to the model's dtypes, without writing the model."""
        if not len(agreed) or agreed is self._last:
            return
        tensors, agreed = self.tensors, self._usable(host.to_cpu(agreed))
        for tensor, part in zip(tensors, flat.pieces(agreed, tensors), strict=True):
            if tensor.dtype != torch.float32:
                part.copy_(part.to(tensor.dtype) if tensor.is_floating_point() else part.round())
        self._last = agreed

    def write(self, agreed: Tensor) -> None:
        """Stores new global values, and writes them into the layers whose values differ."""
        if not len(agreed):
            return
        self.keep(agreed)
        layers = zip(self._layers, self._split(self.agreed), self._split(self.read()), strict=True)
        differ = [(layer, new) for layer, new, now in layers if not torch.equal(new, now)]
        if not differ:
            return
        # Like the layer's own updates, this must not bump the version for a pending backward pass.
        tensors = [tensor.data for layer, _ in differ for tensor in layer.tensors()]
        values = torch.cat([new for _, new in differ]).to(tensors[0].device)
        for tensor, part in zip(tensors, flat.pieces(values, tensors), strict=True):
            tensor.copy_(part)

    def agreed_copies(self) -> dict[int, Tensor]:
        """Maps the id of each statistic to a copy that holds its values after the last round."""
        if self._last is None or not (tensors := self.tensors):
            return {}
        copies = {}
        for buffer, part in zip(
            tensors, flat.pieces(self._last.to(tensors[0].device), tensors), strict=True
        ):
            # Float64 statistics that no round has written hold more digits than are kept.
            exact = buffer.dtype == torch.float64 and torch.equal(part, buffer.to(part))
            kept = buffer.detach() if exact else part
            copies[id(buffer)] = kept.to(buffer.device, buffer.dtype, copy=True)
        return copies

    def _split(self, vector: Tensor) -> Sequence[Tensor]:
        return vector.split_with_sizes(self.sizes)

    def _usable(self, values: Tensor) -> Tensor:
        """Returns a copy, with the last global values in place of those that are not finite."""
        if not len(values) or bool((fine := values.isfinite()).all()):
            return values.clone()
        if self._last is not None:
            return values.where(fine, self._last)
        first = host.floats([FIRST[leaf] for layer in self._layers for leaf in layer.names])
        return values.where(fine, first.repeat_interleave(host.ints(list(self.spans.sizes))))

    # In a round.

    def changed(self, values: Tensor | None) -> Layers:
        """Returns the layers that a worker with these values sends: the changed, finite ones.

        Args:
            values: the model's statistics when the round began; None if the worker sends nothing.
        """
        if values is None or not len(values):
            return {}
        pairs = enumerate(zip(self._split(values), self._split(self.agreed), strict=True))
        layers = {n: now for n, (now, old) in pairs if self._sends_all or not torch.equal(now, old)}
        if bool(values.isfinite().all()):
            return layers
        finite = {n: now for n, now in layers.items() if bool(now.isfinite().all())}
        if not self._warned:
            self._warned = True
            log_warning(
                "non-finite",
                "the statistics of %r hold a NaN or an infinity on this worker, as after a batch "
                "that overflowed. Rounds leave such values out, and replace them by global ones",
                next(iter(self._layers[min(layers.keys() - finite.keys())].names.values())),
            )  # fmt: skip
        return finite

    def with_layers(self, layers: Layers) -> Tensor:
        """Returns the global statistics as one vector, with the given layers replaced."""
        if not layers:
            return self.agreed
        return torch.cat([layers.get(n, old) for n, old in enumerate(self._split(self.agreed))])

    def mean_of(self, each: Sequence[Layers]) -> Tensor:
        """Returns the result of a round in which workers have sent these layers, in rank order."""
        return self.with_layers(self._rule(each))

    def beside[R](
        self, exchange: CommCoroutine[R], values: Tensor | None, ctx: RoundContext
    ) -> CommCoroutine[tuple[R, Tensor]]:
        """Runs an exchange, and shares the statistics with it; returns its result and the values.

        Args:
            exchange: a coroutine that all ranks run.
            values: the model's statistics when the round began; None if the worker sends nothing.
            ctx: the round's context.
        """
        if self.shares and self._in_step and ctx.N > 1 and self._site.rank == 0:
            own = self.changed(values)
            result, layers = yield from agree_beside(exchange, own, self.sizes, self._rule, ctx)
            return result, self.with_layers(layers)
        result = yield from exchange
        if values is not None and not len(values):
            return result, values
        return result, self.with_layers(self.changed(values))

    def in_site(self, agreed: Tensor, at: Address) -> CommCoroutine[Tensor]:
        """Broadcasts the statistics from this site's first rank, and returns them."""
        site = self._site
        if site.size == 1 or not self.shares:
            return agreed
        sent = broadcast(agreed.clone(), at.run, BUFFER_PART, site.rank, site.size)
        return (yield from at_site(sent))

    def alone(self, values: Tensor | None, ctx: RoundContext, at: Address) -> CommCoroutine[Tensor]:
        """Shares the statistics across all sites without an exchange, and returns the result."""
        if not self.shares:
            return self.with_layers(self.changed(values))
        _, agreed = yield from fail_together(
            self.beside(no_exchange(), values, ctx), self._site, at
        )
        return (yield from self.in_site(agreed, at))

    def at_finish(self, ctx: RoundContext, at: Address, first: bool) -> CommCoroutine[Tensor]:
        """Returns the final statistics of a run; see `SharedBuffers.at_finish`."""
        return (yield from self.alone(None if first and ctx.rank else self.read(), ctx, at))

    def sent(self) -> None:
        """Records that a round has included the layers that this worker sent."""
        self._sends_all = False

    # Buffers that cannot be shared.

    def look_at_others(self, can_average: bool) -> None:
        """Warns once about each buffer, other than the statistics, that training has changed.

        Args:
            can_average: whether the worker's group supports `buffers="average"`.
        """
        if self._others is not None:
            way_out = "Give buffers='local' if each worker may have its own"
            way_out += ", or 'average' or 'broadcast' to share them at every round" * can_average
            self._others.look(self.tensors, way_out)

    def follow(self, modules: Iterable[nn.Module], named: Named) -> None:
        """Tracks this worker's own statistics per round, if only parameters were given.

        Args:
            modules: the modules that hold the parameters.
            named: the parameters.
        """
        places = {id(p): (number, name) for number, (name, p) in enumerate(named)}
        found: dict[int, Layer] = {}
        for module in modules:
            held = [places[id(p)] for p in own_parameters(module).values() if id(p) in places]
            if held and (own := _statistics(module)):
                number, name = min(held)
                prefix = unwrapped_name(name.rpartition(".")[0] or name)
                found[number] = Layer(module, {leaf: f"{prefix}.{leaf}" for leaf in own})
        if not found or self._layers:
            return
        self._take([found[number] for number in sorted(found)])
        if not self._restore():
            self.begin()
        warn(
            "own-buffers",
            "LocalSGD was given parameters and not their module, so each worker keeps its own "
            "BatchNorm statistics, and workers end with different models. Give it the module; or "
            "buffers='local', if each worker may have its own",
        )

    # Saving and loading.

    def state_dict(self, copies: bool) -> dict[str, Any]:
        """Returns the statistics of the last round by name, for a worker's state."""
        if self._last is None or not self._layers:
            return {}
        parts = flat.pieces(self._last.clone(), self.tensors)
        named = dict(zip(self.spans.names, parts, strict=True))
        return {STATISTICS: {"values": named, "sends_all": self._sends_all}}

    def load_state_dict(self, saved: Mapping[str, Any] | None) -> None:
        """Restores the statistics from a worker's state; None keeps the group's values."""
        if self._others is not None:
            self._others.forget()
        if saved is None:
            return
        self._saved = saved.get(STATISTICS)
        if not self._restore():
            # Saved with buffers="local". The model's own values are used until the next round.
            self._last, self._sends_all = None, True

    def _restore(self) -> bool:
        """Adopts the loaded statistics if they match these layers; returns whether they did."""
        named = self._saved["values"] if self._saved else {}
        shapes = {name: tuple(values.shape) for name, values in named.items()}
        if not named or shapes != dict(zip(self.spans.names, self.spans.shapes, strict=True)):
            return False
        self.keep(flat.read([named[name] for name in self.spans.names]))
        self._sends_all, self._saved = bool(self._saved["sends_all"]), None
        return True


def shared_buffers(
    given: Given, named: Named, site: Site, settings: Settings, device: torch.device
) -> SharedBuffers:
    """Returns the buffers that a worker's rounds share.

    Args:
        given: the model or its parameters.
        named: the result of `named_buffers`.
        site: the ranks that hold this replica.
        settings: the worker's settings.
        device: the device on which rounds compute.
    """
    if settings.buffers == "auto":
        return Statistics(given, site, settings)
    return SharedBuffers(named, site, settings.buffers, device, given)


def statistics_in(shared: SharedBuffers) -> Statistics | None:
    """Returns a worker's shared buffers if they are statistics that all workers know of."""
    return shared if isinstance(shared, Statistics) and shared.shares else None
