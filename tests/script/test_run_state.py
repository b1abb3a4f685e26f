"""What the first rank of a machine tells the others, and what it stores."""

import json
from dataclasses import fields

from thinwire.bucket.metadata import RoundMetadata, read_metadata
from thinwire.script.joined.data.split import StepRatioPlan
from thinwire.script.joined.phases import Phase
from thinwire.script.joined.run_state import MostAdvanced, RunState
from thinwire_cli.join.heartbeat import Heartbeat


def test_the_other_ranks_get_every_field_of_the_run_state_with_its_type() -> None:
    state = RunState(
        "name", True, MostAdvanced(1, 80, [0.1, None]), [[3, 8, 4, 0]],
        [StepRatioPlan((4, 1), "typed")], 9,
        True, Phase(1, 2, 3, 1, [0]), True, [2], {2: 40}, [1], True,
    )  # fmt: skip
    assert all(getattr(state, f.name) != getattr(RunState(), f.name) for f in fields(state))
    received = RunState.from_json(json.loads(json.dumps(state.to_json())))
    assert repr(received) == repr(state)


def test_renamed_fields_keep_their_stored_keys() -> None:
    metadata = RoundMetadata(proposed_stage=[8, 0, 1], incarnation=5)
    assert metadata.seal(1, 2, 3).endswith(b'{"wish":[8,0,1],"life":5}')
    assert read_metadata(metadata.seal(1, 2, 3), 1, 2, 3) == metadata
    assert Heartbeat(incarnation=5).to_bytes() == b'{"life":5}'
    assert Heartbeat.read(b'{"life":5}') == Heartbeat(incarnation=5)
