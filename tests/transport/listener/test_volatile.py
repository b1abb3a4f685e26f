"""The objects that a listener keeps in its memory."""

import pytest

from thinwire.errors import ConfigError
from thinwire.transport.listener import volatile
from thinwire.transport.listener.volatile import VolatileObjects, is_ephemeral


def test_an_object_is_created_once_and_goes_with_its_folder() -> None:
    objects = VolatileObjects()
    assert objects.create_of("steps/a/0/1", [b"fr", b"ame"])
    assert not objects.create_of("steps/a/0/1", [b"gone"])
    with objects.reading("steps/a/0/1") as (read_at, size):
        assert bytes(read_at(0, size)) == b"frame"
    assert objects.names("steps") == ["a"]
    assert "steps/a/0/1" in objects.remove("steps/a/")
    assert objects.names("steps") == []


def test_an_object_without_room_is_refused_amid_its_upload(monkeypatch) -> None:
    monkeypatch.setattr(volatile, "MAX_BYTES", 10)
    pieces = iter([b"1234"] * 9)
    with pytest.raises(ConfigError, match="does not fit into the 10 B"):
        VolatileObjects().create_of("steps/a/0/1", pieces)
    assert len(list(pieces)) == 6


def test_only_a_sign_of_presence_ends_with_its_session() -> None:
    names = ["steps/present/1.5", "training-1/steps/present/1.5", "steps/bids/1.5", "present/1"]
    assert list(map(is_ephemeral, names)) == [True, True, False, False]
