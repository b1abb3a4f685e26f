"""`thinwire export` needs the hub's extra only for a hub."""

import sys

import pytest

from thinwire.cli import main


@pytest.mark.parametrize(
    ("file", "words"), [("journal-0.twj", "protobuf>=7.35.1"), ("x", "snapshot")]
)
def test_without_protobuf_it_ends_in_one_line(tmp_path, monkeypatch, capsys, file, words) -> None:
    monkeypatch.setitem(sys.modules, "thinwire.hub.reader", None)
    (tmp_path / file).touch()
    with pytest.raises(SystemExit, match="2"):
        main(["export", str(tmp_path), str(tmp_path / "out")])
    assert words in capsys.readouterr().err
