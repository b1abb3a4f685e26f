"""What the first rank of a machine tells the others, and what it stores."""

import json
from dataclasses import fields

from thinwire.algorithm.waits import Wait
from thinwire.cli.join.heartbeat import Heartbeat
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.plans.planner import Assignment, Balance
from thinwire.coordination.plans.streak import ImbalanceStreak
from thinwire.coordination.state.phases import Phase
from thinwire.local_steps.join_protocol.state.run_state import MostAdvanced, RunState
from thinwire.local_steps.store_rounds.metadata import (
    RoundMetadata,
    Sender,
    UpdateInfo,
    largest_times,
    read_metadata,
)


def test_the_other_ranks_get_every_field_of_the_run_state_with_its_type() -> None:
    plans = Plan.of_all("sample", (1, 1)), Plan("sample", (3, 1), (0, 1), "measured", 2, 5, 1)
    balance = Balance(ImbalanceStreak(2, 70), True, (1.0, 0.3), 1.2)
    state = RunState(
        Assignment(plans, (0,), (0, 3), balance),
        "name", True, MostAdvanced(1, 80, [0.1, None]), Wait(0.1, 1e-6), [[3, 8, 4, 0]], 9,
        True, Phase(1, 2, 3, 1, [0]), True, [2], {2: 40}, [1], True, True, "same batches",
        40, 7, True, True, True, 32, True, True, True,
    )  # fmt: skip
    first = RunState(Assignment.of(plans[:1]))
    assert all(getattr(state, f.name) != getattr(first, f.name) for f in fields(state))
    received = RunState.from_json(json.loads(json.dumps(state.to_json())))
    assert repr(received) == repr(state)


def test_times_of_an_earlier_release_in_a_round_are_left_out() -> None:
    metadata = {
        0: RoundMetadata(update=UpdateInfo(times=[9, 9])),
        1: RoundMetadata(update=UpdateInfo(times=[1, 2, 3])),
    }
    assert largest_times(metadata, [0, 0, 0]) == [1, 2, 3]


def test_renamed_fields_keep_their_stored_keys() -> None:
    metadata = RoundMetadata(Sender(incarnation=5))
    assert metadata.seal(1, 2, 3).endswith(b'{"life":5}')
    assert read_metadata(metadata.seal(1, 2, 3), 1, 2, 3) == metadata
    assert Heartbeat(incarnation=5).to_bytes() == b'{"life":5}'
    assert Heartbeat.read(b'{"life":5}') == Heartbeat(incarnation=5)


def test_no_two_fields_of_round_metadata_share_a_stored_key() -> None:
    parts = [part._make([7] * len(part)) for part in RoundMetadata()]
    frame = RoundMetadata(*parts).seal(1, 2, 3)
    assert frame.count(b'":7') == sum(map(len, parts))
    assert read_metadata(frame, 1, 2, 3) == RoundMetadata(*parts)
