"""With a bound no owner moves a hub's model more than an ordinary one does."""

import logging
from types import SimpleNamespace

import pytest
import torch

import thinwire as tw
from tests.hub.hub_cases import SIGNTOPK, STREAM, Worker, core, first_model, same_state
from tests.hub.live_hub import certificates, join, live
from tests.hub.live_hub import train as train_live
from thinwire.cli.hub import chosen_bound
from thinwire.errors import ConfigError
from thinwire.hub.access import AccessControl
from thinwire.hub.core import UpdateRequest, UpdateResult
from thinwire.hub.influence import Influence
from thinwire.hub.server import HubServer, Limits
from thinwire.hub.settings import HubSettings
from thinwire.hub.state import decode, encode

NAMES = ("a", "b", "c", "d")
HUBS = [tw.Hub(), tw.Hub(downlink=STREAM), tw.Hub(outer=tw.DelayedNesterov())]


def moved(hub, before):
    return float((hub.state.model - before).norm())


def train(hub, workers, rounds, times=None, often=1):
    """Each sends once in ten seconds, the last one `often` times, and `times` as much."""
    records = []
    for now in range(0, 10 * rounds, 10):
        for n, worker in enumerate(workers):
            last = n == len(workers) - 1
            for turn in range(often if last else 1):
                amount = 0.1 * (times or 1.0) if last else 0.1
                records += worker.say(now + n + turn * 9 / often, worker.learn(amount))
    return records


@pytest.mark.parametrize("exchange", HUBS, ids=repr)
def test_a_long_update_moves_the_model_no_further_than_an_ordinary_one(exchange):
    steps = []
    for times in (1.0, 1000.0):
        hub = core(exchange, influence=Influence(1.0))
        workers = [Worker(hub, name) for name in NAMES]
        train(hub, workers, 2)
        before = hub.state.model.clone()
        workers[-1].say(100.0, workers[-1].learn(0.1 * times))
        steps.append(moved(hub, before))
    assert steps[1] < 3 * steps[0]


def test_who_sends_a_hundred_times_as_often_counts_once():
    steps = []
    for often in (1, 100):
        hub = core(tw.Hub(), compressor=tw.Identity(), influence=Influence(1.0))
        workers = [Worker(hub, name) for name in NAMES]
        train(hub, workers, 2)
        before = hub.state.model.clone()
        for turn in range(often):
            x = workers[-1].state.anchor - 0.1  # Always in the same direction.
            workers[-1].say(30.0 + turn * 10 / often, x)
        steps.append(moved(hub, before))
    assert steps[1] < 3 * steps[0]
    assert steps[1] > 0.3 * steps[0]


@pytest.mark.parametrize("exchange", HUBS, ids=repr)
def test_a_journal_is_replayed_to_the_same_bits_with_or_without_the_bound(exchange):
    hub = core(exchange, influence=Influence(1.0))
    workers = [Worker(hub, name) for name in NAMES]
    records = [record for worker in workers for record in worker.records]
    records += train(hub, workers, 3, times=50.0)
    for influence in (None, Influence(2.0)):
        again = core(exchange, influence=influence)
        for record in records:
            again.replay(record)
        for member in (*hub.state.members.values(), *again.state.members.values()):
            member.norm = member.rate = 0.0  # These are no part of the model.
        same_state(again.state, hub.state)


def test_updates_taken_together_count_as_one_after_the_other():
    states = []
    for together in (True, False):
        hub = core(tw.Hub(), influence=Influence(1.0))
        workers = [Worker(hub, name) for name in NAMES]
        train(hub, workers, 2)
        batch = []
        for n, worker in enumerate(workers):
            coroutine = worker.talk(worker.learn(0.1 * 10**n))
            frame, base = (
                next(coroutine).sends[0].frame,
                int(worker.state.exchange_state["version"]),
            )
            coroutine.close()
            batch.append(UpdateRequest(worker.name, base, bytes(frame), 50.0 + n))
        batches = [batch] if together else [[one] for one in batch]
        answers = [answer for each in batches for answer in hub.updates(each)]
        assert all(isinstance(answer, UpdateResult) for answer in answers)
        states.append(hub.state)
    same_state(*states)


def test_no_bound_changes_no_bit_and_needs_no_record_of_norms():
    plain, bounded = (core(tw.Hub(), influence=i) for i in (None, Influence(1e6)))
    for hub in (plain, bounded):
        train(hub, [Worker(hub, name) for name in NAMES], 3)
    assert torch.equal(plain.state.anchor, bounded.state.anchor)
    assert {member.norm for member in plain.state.members.values()} == {0.0}


def test_a_restarted_hub_knows_how_long_updates_were():
    hub = core(tw.Hub(), influence=Influence(1.0))
    train(hub, [Worker(hub, name) for name in NAMES], 2)
    saved = b"".join(encode(hub.state, {}))
    again = core(tw.Hub(), influence=Influence(1.0))
    again = type(again)(
        again.exchange, SIGNTOPK, again.spans, again.seed, again.run, decode(saved, 1 << 20),
        influence=Influence(1.0),
    )  # fmt: skip
    workers = [Worker(again, name) for name in NAMES]
    before = again.state.model.clone()
    workers[0].say(0.0, workers[0].learn(1000.0))
    assert moved(again, before) < 2.0


def test_workers_of_one_owner_count_together_and_two_owners_have_no_bound(caplog):
    influence = Influence(1.0)
    hub = core(tw.Hub(), influence=influence)
    for worker, owner in (("a", "x"), ("b", "y"), ("c", "z"), ("d", "z"), ("e", "z")):
        hub.join(worker, 1.0, 0.0, owner)
    shares = {}
    for now in (0, 10, 20, 30):
        for n, worker in enumerate("abcde"):
            shares[worker] = influence.share(worker, 1.0, now + n, hub.members.here)
    assert shares["a"] == shares["b"] == 1.0
    assert sum(shares[name] for name in "cde") < 1.5
    for name in "cde":
        hub.leave(name)
    assert influence.share("a", 1e9, 99.0, hub.members.here) == 1.0


def test_the_log_names_who_counts_less_and_after_ten_times_its_machine(caplog):
    caplog.set_level(logging.WARNING, "thinwire.hub")
    hub = core(tw.Hub(), influence=Influence(1.0))
    train(hub, [Worker(hub, name) for name in NAMES], 12, times=100.0)
    said = [record.getMessage() for record in caplog.records]
    assert len(said) == 2
    assert said[0].startswith("the update of worker 'd' counts 0.0")
    assert "for the 10th time in a row. Look at that machine and its data" in said[1]


def test_an_owner_is_the_listed_name_of_a_certificate():
    auth = {"x509_common_name": [b"oslo"], "x509_subject_alternative_name": [b"oslo.example"]}
    for names, owner in ((("berlin", "oslo"), "oslo"), ((), None)):
        assert AccessControl.owner(SimpleNamespace(names=names), auth) == owner


@pytest.mark.network
def test_workers_that_join_with_one_certificate_have_one_owner(tmp_path):
    pem = certificates(tmp_path)
    entry = AccessControl(pem["hub"], pem["hub.key"], pem["authority"], ("alice", "bob"))
    own = {"certificate": pem["alice"], "key": pem["alice.key"], "authority": pem["authority"]}
    with live(tmp_path / "state", entry=entry, limits=Limits(bound=1.0)) as hub:
        for name in ("one", "two"):
            optimizer, model = join(hub, worker=name, **own)
            train_live(optimizer, model, 1)
            optimizer.leave()
        assert hub.server.core.influence.owner_of("one") == "alice"
        assert hub.server.core.influence.owner_of("two") == "alice"


@pytest.mark.parametrize(
    ("given", "names", "counting", "bound"),
    [
        (None, (), tw.LiveCount(), None),
        (None, ("berlin",), tw.LiveCount(), None),
        (None, ("berlin", "oslo"), tw.LiveCount(), 1.0),
        (None, ("berlin", "oslo"), tw.ByWeight(), None),
        (0, ("berlin", "oslo"), tw.LiveCount(), None),
        (2.0, (), tw.LiveCount(), 2.0),
    ],
)
def test_a_hub_that_lists_several_owners_has_a_bound(given, names, counting, bound):
    settings = HubSettings(exchange=tw.Hub(counting=counting))
    assert chosen_bound(given, names, settings) == bound


def test_weights_that_workers_choose_do_not_go_with_a_bound(tmp_path):
    settings = HubSettings(exchange=tw.Hub(counting=tw.ByWeight()))
    model = [("w", first_model())]
    with pytest.raises(ConfigError, match="each worker chooses its own weight"):
        HubServer(settings, model, tmp_path / "state", limits=Limits(bound=1.0))
