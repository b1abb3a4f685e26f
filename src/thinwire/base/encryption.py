"""Bytes that only the holders of a shared key can read, and that nobody else can make.

    fingerprint 4 | random 32 | tag 32 | pieces of at most 1 MiB, each followed by 16 bytes

Each encryption has its own AES key: HKDF-SHA256 of the shared key and the 32 random bytes. So no
pair of key and nonce can repeat, and there is no counter that a restart, a fork or a resumed
snapshot could set back. The nonce is the piece's number, with a mark on the last one.

The tag is an HMAC-SHA256 of the random bytes and of the place where the bytes belong: a frame's
session, sender, receivers and number, or a run's random name and an object's name in a store. So
bytes that were recorded or sent elsewhere are refused, and to send them on to another place only a
new tag is needed. FORMAT.md in `algorithm/serialization/` defines every byte.
"""

from __future__ import annotations

import hmac
import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from thinwire.base.files import PRIVATE, NoLinks, durable_file, to_text, write_durably
from thinwire.base.platforms import native
from thinwire.base.units import LINE
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError, FrameError

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    from thinwire.base.host import Bytes

SECRET = 32
"""Bytes of a shared key, of the random bytes and of the tag."""
FINGERPRINT = 4
START = FINGERPRINT + 2 * SECRET
"""Bytes before the first piece."""
PIECE = 1 << 20
"""Bytes encrypted in one call: `cryptography` takes less than 2 GiB."""
PIECE_TAG = 16
_RANDOM = slice(FINGERPRINT, FINGERPRINT + SECRET)
_TAG = slice(FINGERPRINT + SECRET, START)
_KEY_FILE = re.compile(r"thinwire-key-1 ([0-9a-f]{64})")


def encrypted_size(n: int) -> int:
    """Returns how many bytes n bytes have once they are encrypted."""
    return START + n + PIECE_TAG * max(1, -(-n // PIECE))


class SharedKey:
    """A key that all workers of a run hold.

    Args:
        secret: 32 random bytes.
        name: names the key in errors and in the log.
        random: returns so many fresh random bytes; tests give fixed ones.

    Attributes:
        secret: must reach no log.
        fingerprint: eight hexadecimal digits by which people and errors tell keys apart.

    Raises:
        ConfigError: `cryptography` is not installed.

    Example:
        >>> key = SharedKey(bytes(32))
        >>> bytes(key.decrypt(key.encrypt(b"update", b"from 0 to 1"), b"from 0 to 1"))
        b'update'
        >>> key.decrypt(key.encrypt(b"update", b"from 0 to 1"), b"from 0 to 2")
        Traceback (most recent call last):
        thinwire.errors.FrameError: it was altered, repeated or sent to another place
    """

    def __init__(
        self,
        secret: bytes,
        name: str = "the shared key",
        random: Callable[[int], bytes] = os.urandom,
    ) -> None:
        self.name, self.random = name, random
        self.secret = secret
        self._of_places = self.derive(b"thinwire place")
        self._fingerprint = self.derive(b"thinwire fingerprint")[:FINGERPRINT]
        self.fingerprint = self._fingerprint.hex()

    def __repr__(self) -> str:
        return f"<{self.name}, fingerprint {self.fingerprint}>"

    def encrypt(self, data: Bytes, place: bytes, head: bytes = b"") -> Bytes:
        """Returns the data, encrypted.

        Args:
            data: the bytes to protect.
            place: where they belong; `decrypt` accepts them nowhere else.
            head: bytes to put in front as they are; include them in `place` to protect them.
        """
        room = _room(len(head) + encrypted_size(len(data)))
        room[: len(head)] = head
        sealed, random = room[len(head) :], self.random(SECRET)
        sealed[:FINGERPRINT], sealed[_RANDOM] = self._fingerprint, random
        sealed[_TAG] = self._tag(random, place)
        cipher, plain = self._cipher(random), memoryview(data)
        for nonce, at, to in _pieces(len(data)):
            cipher.encrypt_into(nonce, plain[at], None, sealed[to])
        return room

    def decrypt(self, sealed: Bytes, place: bytes, aligned: int = 0) -> memoryview:
        """Returns the data that `encrypt` was given.

        Args:
            sealed: the encrypted bytes, without their head.
            place: where they were expected.
            aligned: which byte of the data is to lie at the start of a cache line.

        Raises:
            FrameError: they were encrypted with another key, for another place, or altered.
        """
        from cryptography.exceptions import InvalidTag

        random = self.checked(sealed, place)
        n = _decrypted_size(len(sealed))
        room = _room(n + LINE)
        room = room[-aligned % LINE :][:n]
        cipher, view = self._cipher(random), memoryview(sealed)
        try:
            for nonce, to, at in _pieces(n):
                cipher.decrypt_into(nonce, view[at], None, room[to])
        except InvalidTag:
            raise FrameError("its bytes were altered on the way") from None
        return room

    def send_on(self, sealed: memoryview, place: bytes, next_place: bytes) -> None:
        """Gives encrypted bytes that belong to one place a tag for the next, in their memory.

        Raises:
            FrameError: as `decrypt`, but altered data is left for the receiver to find.
        """
        sealed[_TAG] = self._tag(self.checked(sealed, place), next_place)

    def checked(self, sealed: Bytes, place: bytes) -> bytes:
        """Returns the random bytes, after checking that they belong to that place.

        Raises:
            FrameError: they do not, or were encrypted with another key.
        """
        if len(sealed) < START + PIECE_TAG:
            raise FrameError(f"{len(sealed)} bytes are too few to be encrypted ones")
        if (theirs := bytes(sealed[:FINGERPRINT])) != self._fingerprint:
            raise FrameError(
                f"it was encrypted with another key, fingerprint {theirs.hex()}; {self.name} has "
                f"{self.fingerprint}"
            )
        random = bytes(sealed[_RANDOM])
        if not hmac.compare_digest(bytes(sealed[_TAG]), self._tag(random, place)):
            raise FrameError("it was altered, repeated or sent to another place")
        return random

    def _tag(self, random: bytes, place: bytes) -> bytes:
        return hmac.digest(self._of_places, random + place, "sha256")

    def derive(self, use: bytes) -> bytes:
        """Returns 32 secret bytes that belong to this key and this use alone."""
        return _derived(self.secret, b"", use)

    def _cipher(self, random: bytes) -> AESGCM:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        return AESGCM(_derived(self.secret, random, b"thinwire frame"))


def _derived(secret: bytes, salt: bytes, info: bytes) -> bytes:
    """Returns 32 bytes by HKDF-SHA256 (RFC 5869)."""
    extracted = hmac.digest(salt or bytes(SECRET), secret, "sha256")
    return hmac.digest(extracted, info + b"\x01", "sha256")


def _room(n: int) -> memoryview:
    if n < PIECE:
        return memoryview(bytearray(n))
    # Not at the top: it imports torch, which a listener does not need.
    from thinwire.base.host import large

    return large(n).data


def _decrypted_size(n: int) -> int:
    """Returns how many bytes were encrypted, if that made n of them."""
    n -= START
    return n - PIECE_TAG * -(-n // (PIECE + PIECE_TAG))


def _pieces(n: int) -> Iterator[tuple[bytes, slice, slice]]:
    """Yields each piece's nonce, its place in n bytes and its place once they are encrypted."""
    count = max(1, -(-n // PIECE))
    for number in range(count):
        low, high, last = number * PIECE, min(n, (number + 1) * PIECE), number == count - 1
        at = START + low + number * PIECE_TAG
        nonce = number.to_bytes(8, "little") + last.to_bytes(4, "little")
        yield nonce, slice(low, high), slice(at, at + high - low + PIECE_TAG)


def make_key_file(path: Path, random: Callable[[int], bytes] = os.urandom) -> SharedKey:
    """Writes a new key file that only its owner can read, and returns its key.

    Raises:
        ConfigError: there is a file of that name, or it cannot be written.
    """
    secret = random(SECRET)
    key = SharedKey(secret, str(path))
    try:
        try:
            with durable_file(Path(path), PRIVATE, replaces=False) as file:
                file.write(_key_line(secret))
        except NoLinks:  # As on a USB stick.
            replace_key_file(Path(path), secret)
    except FileExistsError:
        try:
            there = f"with fingerprint {read_key_file(path).fingerprint}"
        except ConfigError:
            there = "and holds no key"
        raise ConfigError(f"{path} exists, {there}; it is left as it is") from None
    except OSError as error:
        raise ConfigError(f"{path} cannot be written: {error.strerror}") from None
    return key


def replace_key_file(path: Path, secret: bytes) -> None:
    """Writes a key file in place of any earlier one; raises an OSError if that fails."""
    write_durably(path, _key_line(secret), PRIVATE)


def _key_line(secret: bytes) -> bytes:
    return f"thinwire-key-1 {secret.hex()}\n".encode()


def read_key_file(path: str | Path) -> SharedKey:
    """Returns the key of a file that `thinwire key` has made.

    Raises:
        ConfigError: there is no such file, or it holds no key.
    """
    try:
        with open(path, "rb") as file:
            mode, data = os.fstat(file.fileno()).st_mode, file.read(800)
    except OSError as error:
        raise ConfigError(
            f"key={str(path)!r} cannot be read: {error.strerror}. `thinwire key {path}` makes a "
            "key file; copy it to each worker"
        ) from None
    found = _KEY_FILE.fullmatch(to_text(data, "replace").strip())
    if found is None:
        raise ConfigError(
            f"key={str(path)!r} holds no key, or not all of it; `thinwire key` makes a key file"
        )
    if native.is_open_to_others(mode):
        log_warning("security", "other users of this machine may read %s: chmod 600 %s", path, path)
    return SharedKey(bytes.fromhex(found[1]), str(path))
