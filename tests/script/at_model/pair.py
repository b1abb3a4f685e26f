"""Plays the machines of split calls in threads of one process."""

from contextlib import nullcontext
from threading import Barrier

import torch
from torch import nn

from thinwire.base.private_apis.torch import in_backward
from thinwire.script.join_mode.split.at_model.call import SplitCall, origin_of
from thinwire.script.join_mode.split.at_model.notes import Notes
from thinwire.script.join_mode.split.at_model.outputs import Shares
from thinwire.script.join_mode.split.at_model.rows import Arguments


class Link:
    """Carries the notes of two threads, or loses all of them."""

    def __init__(self, is_up):
        self.is_up = is_up
        self.notes = {}
        self.sent = 0
        self.barrier = Barrier(2, timeout=10)


class Machine:
    needs_no_values = False
    generators = (0,)

    def __init__(self, number, rows, link, models, layouts):
        self.number = number
        self.models = models
        self.fraction = len(rows[number]) / sum(map(len, rows.values()))
        self.calls = []
        self.repeats = 0
        self.notes = Notes(self)
        self._rows = rows
        self._link = link
        self._layouts = layouts

    @property
    def may_wait(self):
        return not in_backward()

    def call_begins(self, device, place):
        pass

    def post(self, note):
        link = self._link
        if not link.is_up:
            return dict
        link.notes[self.number] = note
        link.sent += 1
        link.barrier.wait()
        notes = {1 - self.number: link.notes[1 - self.number]}
        link.barrier.wait()
        return lambda: notes

    def compare_generators(self, others):
        assert all(each == [0] for each in others.values())

    def inside_call(self):
        self.repeats += 1
        return nullcontext()

    def call(self, module, *args):
        rows = self._rows
        division = rows, sum(map(len, rows.values())), rows[self.number]
        shares = Shares(self.number, *division, len(self.calls), self.notes.steps)
        if any(t.requires_grad and not origin_of(t, shares) for t in args):
            return module(*args)
        layout = self._layouts[type(module)]
        arguments = Arguments(args, {})
        self.calls.append(SplitCall(module, module, arguments, layout, shares, self, self.notes))
        return self.calls[-1].run()

    def backward(self, loss):
        self.notes.pass_begins()
        loss.backward()
        self.notes.pass_ends()

    def step(self, job):
        loss = job(self.call, self.models)
        self.backward(loss)
        return loss.item()

    def exchange_ends(self):
        while self.calls:
            self.calls.pop().forget_gradients()
        return self.notes.step_ends()


def gradient_of(models):
    grads = [torch.zeros_like(p) if p.grad is None else p.grad for p in models.parameters()]
    return nn.utils.parameters_to_vector(grads)
