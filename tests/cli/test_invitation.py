"""An invitation survives copying and restarts, and stays secret."""

import os
import random
import stat
import sys

import pytest

from thinwire.base.encryption import read_key_file
from thinwire.errors import ConfigError
from thinwire.port.address import Address
from thinwire_cli.invitation import VARIABLE, Invitation, take_from_environment
from thinwire_cli.invite import invitation_in, invite, key_of_listener, show_invitation
from thinwire_cli.place import place_and_key, place_of

LISTEN = Address("127.0.0.1", 7077)
ONE = Invitation(LISTEN, bytes(range(32)))


def drawn(draw: random.Random) -> Invitation:
    host = draw.choice(["10.0.0.1", "First.example", "[fd77::1]", "a"])
    return Invitation(Address.of(f"{host}:{draw.randrange(1, 65536)}"), draw.randbytes(32))


def test_spaces_line_breaks_quotes_and_case_do_no_harm() -> None:
    draw = random.Random(0)
    for _ in range(200):
        invitation = drawn(draw)
        strays = draw.choices(["", " ", "\r\n", "\xa0", "\\\n", '"'], [20, 1, 1, 1, 1, 1], k=200)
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


@pytest.mark.parametrize("is_terminal", [True, False])
def test_only_a_terminal_is_shown_the_secret(tmp_path, monkeypatch, capsys, is_terminal) -> None:
    key_of_listener(tmp_path, LISTEN, ONE)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    show_invitation(tmp_path, [])
    assert (ONE.text in capsys.readouterr().err) == is_terminal
