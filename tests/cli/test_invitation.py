"""An invitation survives copying and restarts, and stays secret."""

import os
import random
import stat
import sys
from pathlib import Path

import pytest

from thinwire.base.encryption import read_key_file
from thinwire.base.store import open_store
from thinwire.cli.invitation import VARIABLE, Invitation, take_from_environment
from thinwire.cli.invite import invitation_in, invite, key_of_listener, show_invitation
from thinwire.cli.join.registry import Registry
from thinwire.cli.place import place_and_key, place_of
from thinwire.errors import ConfigError
from thinwire.transport.listener.address import Address

LISTEN = Address("127.0.0.1", 7077)
ONE = Invitation(LISTEN, bytes(range(32)))


@pytest.fixture(autouse=True)
def _own_home(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)


def drawn(draw: random.Random) -> Invitation:
    host = draw.choice(["10.0.0.1", "First.example", "[fd77::1]", "a"])
    others = (Address("[fd77::2]", 7077),) * draw.randrange(2)
    return Invitation(Address.of(f"{host}:{draw.randrange(1, 65536)}"), draw.randbytes(32), others)


def test_spaces_line_breaks_quotes_and_case_do_no_harm() -> None:
    draw = random.Random(0)
    for _ in range(200):
        invitation = drawn(draw)
        strays = draw.choices(["", " ", "\r\n", "\xa0", "\\\n", '"'], [20, 1, 1, 1, 1, 1], k=300)
        text = "".join(map(str.__add__, strays, invitation.text))
        assert Invitation.read(draw.choice([text, text.upper()])) == invitation


def test_any_damage_gets_an_error_that_repeats_nothing_of_the_secret() -> None:
    draw = random.Random(1)
    for _ in range(500):
        text = drawn(draw).text
        at = draw.randrange(len(text))
        other = draw.choice([each for each in ("", "a", "7", "0", "é", "=") if each != text[at]])
        with pytest.raises(ConfigError, match="the invitation is damaged") as raised:
            Invitation.read(text[:at] + draw.choice(["", other + text[at + 1 :]]))
        assert text[8:16] not in str(raised.value)


def test_it_leaves_the_environment_and_is_no_argument_of_a_run(monkeypatch) -> None:
    monkeypatch.setenv(VARIABLE, ONE.text)
    assert take_from_environment() == ONE
    assert VARIABLE not in os.environ
    with pytest.raises(ConfigError, match="other users can read"):
        place_of(ONE.text)
    monkeypatch.setenv(VARIABLE, " ")
    with pytest.raises(ConfigError, match="is empty"):
        take_from_environment()


@pytest.mark.parametrize("place", [None, "127.0.0.1:40122"])
def test_commands_take_its_key_and_perhaps_another_address(monkeypatch, place) -> None:
    monkeypatch.setenv(VARIABLE, ONE.text)
    with place_and_key(place, None) as (where, key):
        assert (where, read_key_file(key).secret) == (place or LISTEN.target, ONE.secret)
    assert not key.exists()


def test_a_listener_keeps_its_key_to_itself_and_through_restarts(tmp_path, capsys) -> None:
    key = key_of_listener(tmp_path / "run", LISTEN, None)
    first = invitation_in(key.parent)
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
    assert invitation_in(key_of_listener(key.parent, LISTEN, None).parent) == first
    assert invitation_in(key_of_listener(tmp_path / "new disk", LISTEN, first).parent) == first
    invite(key.parent, "first.example:40122")
    remapped = Invitation(Address("first.example", 40122), first.secret)
    assert Invitation.read(capsys.readouterr().out) == remapped


def invited_by(folder: str) -> Invitation:
    return invitation_in(key_of_listener(Path(folder), LISTEN, None).parent)


def test_a_new_folder_has_the_invitation_of_its_directory(tmp_path, monkeypatch) -> None:
    first = invited_by("run")
    assert invited_by("run-2") == first
    (remembered,) = Path("cache/thinwire/keys").iterdir()
    assert stat.S_IMODE(remembered.stat().st_mode) == 0o600
    monkeypatch.chdir(tmp_path / "run-2")
    assert invited_by("other project") != first


def test_a_new_key_holds_for_later_runs_and_the_old_run_keeps_its_own(capsys) -> None:
    first = invited_by("thinwire-run-7077")
    folder = Path("thinwire-run-7077")
    seed = Registry(open_store(folder, key=folder / ".key"), 2).open(0, True)
    invite(new_key=True)
    printed = capsys.readouterr()
    new = Invitation.read(printed.out)
    assert new.secret != first.secret
    kept = Path(printed.err.split()[-1])
    assert invited_by(str(kept)) == first
    assert Registry(open_store(kept, key=kept / ".key")).find() == seed
    assert invited_by(str(folder)) == invited_by("run-2") == new
    invite()
    assert Invitation.read(capsys.readouterr().out) == new


def test_a_listener_that_runs_keeps_its_key() -> None:
    pytest.importorskip("grpc")
    from thinwire.transport.listener.listener import Listener

    first = invited_by("run")
    listener = Listener(Path("run"), Address("127.0.0.1", 0), read_key_file("run/.key"))
    try:
        with pytest.raises(ConfigError, match="stop it before"):
            invite(Path("run"), new_key=True)
    finally:
        listener.close()
    assert invitation_in(Path("run")) == first


@pytest.mark.parametrize("is_terminal", [True, False])
def test_only_a_terminal_is_shown_the_secret(tmp_path, monkeypatch, capsys, is_terminal) -> None:
    key_of_listener(tmp_path, LISTEN, ONE)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    show_invitation(tmp_path, [])
    assert (ONE.text in capsys.readouterr().err) == is_terminal
