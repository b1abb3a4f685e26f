"""Encrypted records on a TCP connection, between two holders of the run's key.

    each side first    `MAGIC` 8 (all sizes are in bytes)
    then the login     three messages, each as: length 4 | its complement 4 | see login.py
    then records       length 4 | its complement 4 | AES-GCM of at most `MAX_RECORD` bytes

Each direction has its own key, derived from the login's secret. A record's nonce is its number. So
nobody else can forge, repeat, drop or reorder a record. Each length is checked before the bytes are
read. After every `KEY_BYTES` in one direction, both sides derive the next key for that direction.

Nothing is read ahead, so another process can take over the socket between two records.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING

from thinwire.base.encryption import PIECE_TAG, SECRET, SharedKey
from thinwire.base.platforms import linux
from thinwire.transport.listener.address import Address
from thinwire.transport.listener.login import MAX_MESSAGE, Admission, ClientLogin, ServerLogin

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

MAGIC = b"twPeers2"
MAX_RECORD = 1 << 18
MAX_WORD = 256
"""The maximum size in bytes of a record that is sent while a connection is being set up."""
HANDSHAKE_TIMEOUT = 20.0
DEAD_AFTER = 120.0
"""The seconds without an acknowledgement after which a connection counts as dead. Retransmissions
take half a minute on a congested link."""
KEY_BYTES = 1 << 36
"""The number of bytes after which a key is replaced. TLS 1.3 allows AES-GCM about 389 GB."""
_LENGTH = struct.Struct("<ii")
OVERHEAD = _LENGTH.size + PIECE_TAG


class Stream:
    """An encrypted stream of records over a socket.

    One thread may send while another receives. Every failure raises an OSError.

    Args:
        connected: the connected socket, which has a timeout.
        key: the run's shared key.
        purpose: what the stream is for; both sides must pass the same.
        is_first: True on exactly one side, which is the client of the login.
    """

    def __init__(
        self, connected: socket.socket, key: SharedKey, purpose: str, is_first: bool
    ) -> None:
        self.socket = connected
        # New memory for each record would cost more in page faults than its encryption.
        self._send_buffer = bytearray()
        self._receive_buffer = bytearray()
        log_in = self._log_in_as_client if is_first else self._log_in_as_server
        stream_key = SharedKey(log_in(key, purpose))
        self._sending_keys = _ciphers(stream_key, is_from_client=is_first)
        self._receiving_keys = _ciphers(stream_key, is_from_client=not is_first)
        self._send_cipher = next(self._sending_keys)
        self._receive_cipher = next(self._receiving_keys)
        self._bytes_sent_with_key = 0
        self._bytes_received_with_key = 0
        self._records_sent = 0
        self._records_received = 0

    def send(self, data: bytes | memoryview) -> int:
        """Sends a record, and returns its size on the connection."""
        if len(self._send_buffer) < len(data) + OVERHEAD:
            self._send_buffer = bytearray(len(data) + OVERHEAD)
        record = memoryview(self._send_buffer)[: len(data) + OVERHEAD]
        _LENGTH.pack_into(record, 0, len(data), ~len(data))
        nonce = self._records_sent.to_bytes(12, "little")
        self._records_sent += 1
        self._send_cipher.encrypt_into(nonce, data, None, record[_LENGTH.size :])
        self._write(record)
        size = len(record)
        self._bytes_sent_with_key += size
        if self._bytes_sent_with_key >= KEY_BYTES:
            self._send_cipher = next(self._sending_keys)
            self._bytes_sent_with_key = 0
        return size

    def receive(self, buffer: memoryview) -> memoryview:
        """Decrypts the next record into the start of `buffer`, and returns the filled part."""
        from cryptography.exceptions import InvalidTag

        length = self._read_length(min(len(buffer), MAX_RECORD))
        nonce = self._records_received.to_bytes(12, "little")
        self._records_received += 1
        try:
            self._receive_cipher.decrypt_into(
                nonce, self._read(length + PIECE_TAG), None, buffer[:length]
            )
        except InvalidTag:
            raise ConnectionError("a record was altered or repeated") from None
        self._bytes_received_with_key += length + OVERHEAD
        if self._bytes_received_with_key >= KEY_BYTES:
            self._receive_cipher = next(self._receiving_keys)
            self._bytes_received_with_key = 0
        return buffer[:length]

    def say(self, text: str) -> None:
        """Sends a short text."""
        self.send(text.encode())

    def hear(self) -> str:
        """Receives the text that the other side has passed to `say`."""
        return str(self.receive(memoryview(bytearray(MAX_WORD))), errors="replace")

    def _log_in_as_client(self, key: SharedKey, purpose: str) -> bytes:
        """Returns the login's secret."""
        login = ClientLogin(key)
        self._write(memoryview(MAGIC + _with_length(login.hello)))
        self._read_magic()
        secret = key.random(SECRET)
        proof = login.prove(self._read_login_message(), Admission(secret, purpose))
        self._write(memoryview(_with_length(proof)))
        return secret

    def _log_in_as_server(self, key: SharedKey, purpose: str) -> bytes:
        """Returns the login's secret."""
        self._write(memoryview(MAGIC))  # First, so that a client of another release learns of it.
        self._read_magic()
        login = ServerLogin(key, self._read_login_message())
        self._write(memoryview(_with_length(login.reply)))
        admission = login.admit(self._read_login_message())
        if admission.purpose != purpose:
            raise ConnectionError(f"a login for {admission.purpose!r} has arrived at {purpose!r}")
        return admission.secret

    def _read_magic(self) -> None:
        if self._read(len(MAGIC)) != MAGIC:
            raise ConnectionError("the other side does not run this release of thinwire")

    def _read_login_message(self) -> bytes:
        return bytes(self._read(self._read_length(MAX_MESSAGE)))

    def _read_length(self, limit: int) -> int:
        length, complement = _LENGTH.unpack(self._read(_LENGTH.size))
        if length != ~complement or not 0 <= length <= limit:
            raise ConnectionError(f"a record's length is damaged, or exceeds {limit:,} bytes")
        return int(length)

    def _write(self, data: memoryview) -> None:
        while data:
            # Only the receiving thread can tell a slow link from a dead one, which it shuts down.
            with suppress(TimeoutError):
                data = data[self.socket.send(data) :]

    def _read(self, size: int) -> memoryview:
        """Reads `size` bytes into a buffer that the next call overwrites."""
        if len(self._receive_buffer) < size:
            self._receive_buffer = bytearray(size)
        data = unfilled = memoryview(self._receive_buffer)[:size]
        while unfilled:
            received = self.socket.recv_into(unfilled)
            if not received:
                raise ConnectionError("the other side has closed the connection")
            unfilled = unfilled[received:]
        return data


def _with_length(message: bytes) -> bytes:
    return _LENGTH.pack(len(message), ~len(message)) + message


def _ciphers(stream_key: SharedKey, is_from_client: bool) -> Iterator[AESGCM]:
    """Yields the successive ciphers of one direction of a stream."""
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    for number in count():
        yield AESGCM(stream_key.derive(b"thinwire stream %d key %d" % (is_from_client, number)))


def connect_to(address: Address, timeout: float) -> socket.socket:
    """Returns a TCP connection to an address; raises an OSError on failure."""
    return socket.create_connection((address.host.strip("[]"), address.port), timeout)


def prepare(connected: socket.socket, timeout: float | None) -> None:
    """Sets a TCP socket's timeout, and makes it send small records and lost packets promptly."""
    connected.settimeout(timeout)
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    linux.limit_retransmissions(connected, DEAD_AFTER)


def shut_down(connected: socket.socket) -> None:
    """Shuts a connection down, even for threads that are blocked on it and for forked children."""
    with suppress(OSError):
        connected.shutdown(socket.SHUT_RDWR)
