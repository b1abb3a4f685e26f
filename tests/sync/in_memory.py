"""Runs the reductions of several members in one process, in turns."""

from collections import Counter, defaultdict

from thinwire.sync.reducer.frames import GradientInfo, StepFrame, StepHeader
from thinwire.sync.reducer.reduction import Contribution, Reduction, Roles


class Mail:
    def __init__(self, exchange, machine):
        self._exchange = exchange
        self._machine = machine

    def send(self, kind, key, number, data, to):
        for machine in to:
            is_own = machine == self._machine
            arrived = data if is_own else self._exchange.on_link(kind, data)
            self._exchange.held[machine, kind, key, number][self._machine] = arrived
            self._exchange.sent[self._machine] += 0 if is_own else len(data)

    def received(self, kind, key, number):
        return self._exchange.held[self._machine, kind, key, number]


class Exchange:
    def __init__(self, means, bits, owners=()):
        self.held = defaultdict(dict)
        self.sent = Counter()
        self.on_link = lambda kind, data: data
        members = range(len(means))
        self.reductions = [
            Reduction(means[m], bits, Roles(m, members, owners), Mail(self, m)) for m in members
        ]

    def run(self, infos=None):
        """Gives all tensors their mean gradients, and returns the frames."""
        infos = infos or [GradientInfo(divisor=1.0)] * len(self.reductions)
        running = {
            each: each.run(StepFrame(StepHeader(info)), Contribution(info.divisor, info.is_whole))
            for each, info in zip(self.reductions, infos, strict=True)
        }
        for _ in range(8):
            for each in list(running):
                try:
                    next(running[each])
                except StopIteration as stop:
                    frames = stop.value
                    each.mean.write(frames.missing(), 1.0)
                    del running[each]
        assert not running
        return frames
