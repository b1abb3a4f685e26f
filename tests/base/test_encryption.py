"""Encrypted bytes open for those who hold the key, at the place they were made for, and only so."""

import os
import stat

import pytest
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from thinwire.base.encryption import (
    PIECE,
    START,
    SharedKey,
    _derived,
    encrypted_size,
    make_key_file,
    read_key_file,
)
from thinwire.errors import ConfigError, FrameError

KEY = SharedKey(bytes(range(32)))
SIZES = (0, 1, 26, 1000, PIECE - 1, PIECE, PIECE + 1, 2 * PIECE, 2 * PIECE + 17)


@pytest.mark.parametrize("n", SIZES)
def test_what_was_encrypted_comes_back_and_has_the_size_announced(n):
    data = os.urandom(n)
    sealed = KEY.encrypt(data, b"here", b"head")
    assert len(sealed) == 4 + encrypted_size(n)
    assert bytes(sealed[:4]) == b"head"
    assert bytes(KEY.decrypt(sealed[4:], b"here")) == data
    assert n < 16 or data[:16] not in bytes(sealed)


def test_every_altered_byte_is_refused():
    sealed = bytes(KEY.encrypt(b"update", b"here"))
    for at in range(len(sealed)):
        altered = sealed[:at] + bytes([sealed[at] ^ 1]) + sealed[at + 1 :]
        with pytest.raises(FrameError, match="altered" if at >= 4 else "another key"):
            KEY.decrypt(altered, b"here")


@pytest.mark.parametrize("n", [PIECE, 2 * PIECE + 17])
def test_missing_added_and_exchanged_pieces_are_refused(n):
    sealed = bytes(KEY.encrypt(bytes(n), b"here"))
    first, second = (sealed[START + i * (PIECE + 16) :][: PIECE + 16] for i in (0, 1))
    cases = [sealed[:-1], sealed + b"\0", sealed[: START + PIECE + 15], sealed[:START]]
    if second:
        cases += [sealed[:START] + first, sealed[:START] + second + first]
        cases += [sealed[:START] + second + first + sealed[START + 2 * (PIECE + 16) :]]
    for broken in cases:
        with pytest.raises(FrameError):
            KEY.decrypt(broken, b"here")


def test_no_two_encryptions_share_a_key_even_of_the_same_bytes():
    made = [bytes(KEY.encrypt(b"the same", b"here")) for _ in range(100)]
    assert len({sealed[4:36] for sealed in made}) == len({s[START:] for s in made}) == 100


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_a_forked_process_draws_other_random_bytes():
    read, write = os.pipe()
    if (child := os.fork()) == 0:
        os.write(write, bytes(KEY.encrypt(b"the same", b"here"))[4:36])
        os._exit(0)
    own, theirs = bytes(KEY.encrypt(b"the same", b"here"))[4:36], os.read(read, 32)
    os.waitpid(child, 0)
    assert len(theirs) == 32
    assert own != theirs


def test_keys_are_derived_as_rfc_5869_says():
    for salt in (b"", bytes(range(32))):
        other = HKDF(SHA256(), 32, salt or None, b"info").derive(b"secret")
        assert _derived(b"secret", salt, b"info") == other


def test_the_data_is_aligned_after_its_header():
    import numpy as np

    data = KEY.decrypt(KEY.encrypt(bytes(2 * PIECE), b""), b"", aligned=26)
    assert (np.asarray(data).ctypes.data + 26) % 64 == 0


def test_a_key_file_is_the_owners_alone_is_read_back_and_never_written_over(tmp_path):
    path = tmp_path / "run.key"
    made = make_key_file(path)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert read_key_file(path).fingerprint == made.fingerprint
    assert bytes(read_key_file(path).decrypt(made.encrypt(b"x", b""), b"")) == b"x"
    before = path.read_text()
    with pytest.raises(
        ConfigError, match=f"exists, with fingerprint {made.fingerprint}; it is left"
    ):
        make_key_file(path)
    assert path.read_text() == before
    path.write_text("mine")
    with pytest.raises(ConfigError, match="exists, and holds no key; it is left as it is"):
        make_key_file(path)
    assert path.read_text() == "mine"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-32"])
def test_a_key_file_that_an_editor_has_saved_is_read(tmp_path, encoding):
    made = make_key_file(path := tmp_path / "run.key")
    path.write_bytes(path.read_text().replace("\n", "\r\n").encode(encoding))
    assert read_key_file(path).fingerprint == made.fingerprint


def test_a_file_without_a_whole_key_is_refused_and_an_open_one_named(tmp_path, caplog):
    path = tmp_path / "run.key"
    with pytest.raises(ConfigError, match=r"No such file.*thinwire key"):
        read_key_file(path)
    make_key_file(path)
    text = path.read_text()
    for wrong in ("", text[:-5], "x" + text, text * 2):
        path.write_text(wrong)
        with pytest.raises(ConfigError, match="holds no key, or not all of it"):
            read_key_file(path)
    path.write_text(text.strip() + "\r\n")
    path.chmod(0o644)
    read_key_file(path)
    assert f"chmod 600 {path}" in caplog.text


def test_a_new_key_and_its_name_are_on_the_disk_before_it_is_used(tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(os, "fsync", lambda handle: synced.append(os.fstat(handle)))
    make_key_file(tmp_path / "key")
    assert [each.st_ino for each in synced] == [os.stat(tmp_path / n).st_ino for n in ("key", "")]
    assert synced[0].st_size > 64
