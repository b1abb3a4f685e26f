"""What the first rank of a machine tells the others, and what it stores."""

import json
from dataclasses import fields

from thinwire.algorithm.waits import Wait
from thinwire.bucket.metadata import RoundMetadata, largest_times, read_metadata
from thinwire.script.joined.data.shards import StepRatioPlan
from thinwire.script.joined.phases import Phase
from thinwire.script.joined.run_state import MostAdvanced, RunState
from thinwire.script.joined.split.plans import SharePlan
from thinwire_cli.join.heartbeat import Heartbeat


def test_the_other_ranks_get_every_field_of_the_run_state_with_its_type() -> None:
    state = RunState(
        "name", True, MostAdvanced(1, 80, [0.1, None]), Wait(0.1, 1e-6), [[3, 8, 4, 0]],
        [StepRatioPlan((4, 1), "typed")], 9,
        True, Phase(1, 2, 3, 1, [0]), True, [2], {2: 40}, [1], True, True, "same batches",
        [SharePlan((3, 1), (0, 1))], 40, 7, True, True, True, True,
    )  # fmt: skip
    assert all(getattr(state, f.name) != getattr(RunState(), f.name) for f in fields(state))
    received = RunState.from_json(json.loads(json.dumps(state.to_json())))
    assert repr(received) == repr(state)


def test_times_of_an_earlier_release_in_a_round_are_left_out() -> None:
    metadata = {0: RoundMetadata(times=[9, 9]), 1: RoundMetadata(times=[1, 2, 3])}
    assert largest_times(metadata, [0, 0, 0]) == [1, 2, 3]


def test_renamed_fields_keep_their_stored_keys() -> None:
    metadata = RoundMetadata(incarnation=5)
    assert metadata.seal(1, 2, 3).endswith(b'{"life":5}')
    assert read_metadata(metadata.seal(1, 2, 3), 1, 2, 3) == metadata
    assert Heartbeat(incarnation=5).to_bytes() == b'{"life":5}'
    assert Heartbeat.read(b'{"life":5}') == Heartbeat(incarnation=5)
