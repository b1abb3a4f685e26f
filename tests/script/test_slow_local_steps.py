"""Which commands let a slow run with local steps drop machines."""

from unittest import mock

import pytest

from thinwire.script.join_mode import requested
from thinwire.script.join_mode.stepping.local import LocalStepping


@pytest.mark.parametrize(
    ("options", "may_drop"),
    [
        ({"join": {}}, True),
        ({"join": {"sync": "updates"}}, False),
        ({"join": {}, "arguments": {"H": 8}}, False),
        ({"join": {}, "preset": "diloco"}, False),
    ],
)
def test_a_command_that_selects_local_steps_keeps_its_machines(options, may_drop, monkeypatch):
    monkeypatch.setattr(requested, "command_options", lambda: options)
    optimizer_registry = mock.Mock(follower=mock.Mock(rounds=[mock.Mock()], plain=[]))
    assert (
        LocalStepping(optimizer_registry, mock.Mock(), mock.Mock())._may_drop_machines() is may_drop
    )
