"""Frames that were altered, repeated, swapped, redirected or made without the key are refused."""

from collections import Counter
from threading import Barrier

import pytest
import torch

import thinwire as tw
from tests.transport.ranks.mail import MailTransport, Network, together
from thinwire.base.encryption import SharedKey, make_key_file
from thinwire.errors import ConfigError, FrameError
from thinwire.transport.ranks import CommStep, PrivateTransport, Recv, Send
from thinwire.transport.ranks.private import HEAD, RECEIVER

KEY = SharedKey(bytes(range(32)), "run.key")
N = 3


def frame(sender, number):
    return f"{sender} writes {number}".encode() * 9


def talk(wire, frames=4):
    """Each rank sends numbered frames to all others; returns those received."""
    others = [rank for rank in range(wire.size) if rank != wire.rank]
    got = []
    for number in range(frames):
        own = frame(wire.rank, number)
        sends = tuple(Send(other, own, 1000) for other in others)
        got += wire.sendrecv(CommStep(sends, tuple(Recv(other, 1000) for other in others)))
    return [bytes(each) for each in got]


def runs(network, keys=(KEY,) * N):
    def job(rank):
        return talk(PrivateTransport(keys[rank], MailTransport(network, rank, N)))

    return together(network, N, job)


def test_frames_arrive_and_none_can_be_read_on_the_way():
    network = Network()
    found = runs(network)
    for rank, got in enumerate(found):
        assert got == [frame(r, n) for n in range(4) for r in range(N) if r != rank]
    assert len(network.seen) == 5 * N * (N - 1)
    assert not any(b"writes" in sent for _, _, sent in network.seen)


class Attack:
    """Does something to the frames from rank 0 to rank 1, from the third one on."""

    def __init__(self, what):
        self.what, self.frames = what, []

    def __call__(self, sender, to, sent, deliver):
        if (sender, to) != (0, 1):
            deliver(sender, to, sent)
            return
        self.frames.append(sent)
        if len(self.frames) < 3:
            deliver(sender, to, sent)
        else:
            self.what(self.frames, deliver)


def altered(at):
    def what(frames, deliver):
        sent = frames[-1]
        deliver(0, 1, sent[:at] + bytes([sent[at] ^ 0x10]) + sent[at + 1 :])

    return what


def repeated(frames, deliver):
    deliver(0, 1, frames[1])


def swapped(frames, deliver):
    if len(frames) == 4:
        deliver(0, 1, frames[3])
        deliver(0, 1, frames[2])


def left_out(frames, deliver):
    if len(frames) > 3:
        deliver(0, 1, frames[-1])


BEHIND = HEAD + 2 * RECEIVER
PLACES = [2, 4, HEAD + 3, HEAD + 11, BEHIND + 1, BEHIND + 9, BEHIND + 50, BEHIND + 70, -1]


@pytest.mark.parametrize("what", [repeated, *map(altered, PLACES)])
def test_an_altered_or_repeated_frame_is_refused_with_its_rank(what):
    found = runs(Network(Attack(what)))
    assert isinstance(found[1], FrameError)
    assert str(found[1]).startswith("frame 2 from rank 0 is refused: ")


@pytest.mark.parametrize("what", [swapped, left_out])
def test_frames_out_of_order_are_refused(what):
    def job(rank):
        wire = PrivateTransport(KEY, MailTransport(network, rank, 2))
        if rank:
            wire.sendrecv(CommStep((), (Recv(0, 1000),)))
            return wire.sendrecv(CommStep((), (Recv(0, 1000),)))
        return [wire.sendrecv(CommStep((Send(1, frame(0, n), 1000),))) for n in range(3)]

    network = Network(Attack(what))
    found = together(network, 2, job)
    assert isinstance(found[1], FrameError)
    assert "frame 2 from rank 0 is refused: it was repeated, or sent to another place" in str(
        found[1]
    )


@pytest.mark.parametrize(("source", "to"), [(0, 2), (2, 1)])
def test_a_frame_for_another_rank_or_from_another_one_is_refused(source, to):
    """What `source` sends `to` is delivered as if rank 0 had sent it to rank 1."""
    count = Counter()

    def attack(sender, receiver, sent, deliver):
        count[sender, receiver] += 1
        if count[sender, receiver] == 1 or (sender, receiver) not in ((0, 1), (source, to)):
            deliver(sender, receiver, sent)
        elif (sender, receiver) == (source, to):
            deliver(0, 1, sent)

    def job(rank):
        wire = PrivateTransport(KEY, MailTransport(network, rank, N))
        for other in range(N):
            if other != rank:
                wire.sendrecv(CommStep((Send(other, frame(rank, other), 1000),)))
        all_sent.wait()
        return wire.sendrecv(CommStep((), (Recv((rank - 1) % N, 1000),)))

    network, all_sent = Network(attack), Barrier(N)
    found = together(network, N, job)
    assert isinstance(found[1], FrameError)
    assert "frame 1 from rank 0 is refused" in str(found[1])


def test_a_frame_of_an_earlier_run_is_refused():
    before = Network()
    runs(before)
    old = [sent for sender, to, sent in before.seen if (sender, to) == (0, 1)]

    def replay(frames, deliver):
        deliver(0, 1, old[len(frames) - 1])

    found = runs(Network(Attack(replay)))
    assert "frame 2 from rank 0 is refused: it was altered, repeated" in str(found[1])


def test_a_rank_with_another_key_is_told_so_and_the_others_name_it():
    other = SharedKey(bytes(32), "old.key")
    found = runs(Network(), (KEY, other, KEY))
    assert isinstance(found[1], ConfigError)
    assert "rank 1 has another key than all others" in str(found[1])
    for rank in (0, 2):
        assert isinstance(found[rank], FrameError)
        assert "from rank 1 is refused: it was encrypted with another key" in str(found[rank])
        assert other.fingerprint in str(found[rank])
        assert KEY.fingerprint in str(found[rank])


def test_a_rank_without_a_key_is_named():
    def job(rank):
        wire = MailTransport(network, rank, 2)
        return talk(wire if rank == 0 else PrivateTransport(KEY, wire), 1)

    network = Network()
    found = together(network, 2, job)[1]
    assert "from rank 0 is refused: it is not encrypted; give all workers the same key=" in str(
        found
    )


def net(d=40):
    """The same weights each time; made outside of the threads, which share torch's generator."""
    made = torch.nn.Linear(d, 10)
    with torch.no_grad():
        made.weight.copy_(torch.linspace(-1, 1, 10 * d).view(10, d))
        made.bias.zero_()
    return made


def trained(model, method, rank, group):
    inner = torch.optim.SGD(model.parameters(), lr=1e-5)
    optimizer = tw.LocalSGD(model, inner, group=group, **method)
    for step in range(3):
        optimizer.zero_grad()
        x = torch.linspace(-1, 1 + rank + step, model.in_features)
        model(x).square().sum().backward()
        optimizer.step()
    return optimizer.anchor.clone()


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("method", "d"),
    [
        (tw.qsparse_local_sgd(H=1, exchange=tw.Gather()), 40),
        pytest.param(
            tw.qsparse_local_sgd(H=1, exchange=tw.Gather()), 60_000, id="frames_round_a_ring"
        ),
        (tw.qsparse_local_sgd(H=1, exchange=tw.Server()), 40),
        (tw.qprsgd_ring(H=1), 40),
        pytest.param(tw.qprsgd_ring(H=1), 200_000, marks=pytest.mark.slow),
        (tw.choco_sgd(H=1), 40),
    ],
)
def test_training_has_the_same_bits_with_and_without_a_key(method, d, tmp_path):
    make_key_file(tmp_path / "run.key")
    found = []
    for private in (False, True):
        network, models = Network(), [net(d) for _ in range(N)]

        def job(rank, private=private, network=network, models=models):
            wire = MailTransport(network, rank, N)
            group = tw.Private(wire, key=tmp_path / "run.key") if private else wire
            return trained(models[rank], method, rank, group)

        found.append(together(network, N, job))
    for plain, private in zip(*found, strict=True):
        assert torch.equal(plain, private)
        assert not torch.equal(plain, torch.cat([net(d).weight.detach().view(-1), torch.zeros(10)]))


def test_sums_by_the_engine_are_refused_before_the_first_round(tmp_path):
    make_key_file(tmp_path / "run.key")

    def job(rank):
        group = tw.Private(MailTransport(network, rank, 2), tmp_path / "run.key")
        return trained(net(), tw.vanilla(delegate=True), rank, group)

    network = Network()
    for error in together(network, 2, job):
        assert isinstance(error, ConfigError)
        assert "leave out exchange=" in str(error)


def test_a_private_group_needs_a_process_group_and_leaves_elastic_ones_their_key(tmp_path):
    make_key_file(tmp_path / "run.key")
    with pytest.raises(ConfigError, match="init_process_group"):
        trained(net(), tw.topk_sgd(), 0, tw.Private(None, tmp_path / "run.key"))
