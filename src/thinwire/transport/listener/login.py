"""The login: two holders of the run's key prove that to each other, and share a fresh secret.

    client    hello    begins a TLS 1.3 handshake
    server    reply    shows the server's certificate
    client    proof    shows the client's certificate, and sends the secret and a purpose over TLS

Both sides have the same certificate, whose private key is derived from the run's key, and they
trust no other. TLS encrypts the secret with keys that exist only during the login. So the run's key
does not open a recording of traffic that is encrypted with the secret.

TLS ends with the login, since its records cost three times the CPU time of those in stream.py.
This module touches no socket: stream.py carries the three messages on TCP, and access.py on gRPC.
"""

from __future__ import annotations

import os
import ssl
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from thinwire.base.encryption import SECRET, SharedKey
from thinwire.base.private_apis.python import set_in_context
from thinwire.errors import ConfigError

MAX_MESSAGE = 1 << 13
"""The maximum size in bytes of a login's message."""
CURVE = "prime256v1"
"""The curve of the key exchange. TLS 1.3 requires it of every implementation."""
VALID_FROM = datetime(1950, 1, 1)
VALID_UNTIL = datetime(9999, 12, 31)
"""The certificate is valid at any time, so that a login does not depend on a machine's clock."""


class OtherKey(ConnectionError):
    """The other side of a login has another key."""

    def __init__(self) -> None:
        super().__init__("the other side has another key: give both machines the same invitation")


class Admission(NamedTuple):
    """What a client tells the server in a login.

    Args:
        secret: 32 fresh random bytes, from which both sides derive the keys of their traffic.
        purpose: what the client logs in for. The server must check it, since whoever is on the
            network can divert a login to another server that has the key.
    """

    secret: bytes
    purpose: str


class ClientLogin:
    """The client's side of one login. A failure raises a ConnectionError.

    Attributes:
        hello: the first message for the server.
    """

    def __init__(self, key: SharedKey) -> None:
        self._tls = _Tls(key, is_server=False)
        self._tls.begin(b"")
        self.hello = self._tls.outgoing()

    def prove(self, reply: bytes, admission: Admission) -> bytes:
        """Checks the server's reply, and returns the proof, which is the last message."""
        self._tls.complete(reply)
        self._tls.write(admission.secret + admission.purpose.encode())
        return self._tls.outgoing()


class ServerLogin:
    """The server's side of one login. A failure raises a ConnectionError.

    Attributes:
        reply: the answer to the client's `hello`.
    """

    def __init__(self, key: SharedKey, hello: bytes) -> None:
        self._tls = _Tls(key, is_server=True)
        self._tls.begin(hello)
        self.reply = self._tls.outgoing()
        if not self.reply:
            raise ConnectionError("the login has failed: its first message is incomplete")

    def admit(self, proof: bytes) -> Admission:
        """Checks the client's proof, and returns what the client has sent in it."""
        self._tls.complete(proof)
        received = self._tls.read()
        if len(received) < SECRET:
            raise ConnectionError("the login has failed: the client has sent no secret")
        return Admission(received[:SECRET], received[SECRET:].decode(errors="replace"))


class _Tls:
    """One side of a TLS connection in memory."""

    def __init__(self, key: SharedKey, is_server: bool) -> None:
        self._credentials = credentials_of(key)
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        context = self._credentials.server if is_server else self._credentials.client
        self._connection = context.wrap_bio(self._incoming, self._outgoing, is_server)

    def begin(self, received: bytes) -> None:
        """Runs the handshake until it needs the other side's next message."""
        self._incoming.write(received)
        with _as_connection_error(), suppress(ssl.SSLWantReadError):
            self._connection.do_handshake()

    def complete(self, received: bytes) -> None:
        """Runs the rest of the handshake, which proves that the other side has the key."""
        self._incoming.write(received)
        with _as_connection_error():
            self._connection.do_handshake()
        if self._connection.getpeercert(binary_form=True) != self._credentials.certificate:
            raise OtherKey

    def write(self, data: bytes) -> None:
        self._connection.write(data)

    def read(self) -> bytes:
        with _as_connection_error():
            return self._connection.read(MAX_MESSAGE)

    def outgoing(self) -> bytes:
        """Returns the bytes that are to be sent to the other side."""
        return self._outgoing.read()


@contextmanager
def _as_connection_error() -> Iterator[None]:
    try:
        yield
    except ssl.SSLCertVerificationError:
        raise OtherKey from None
    except ssl.SSLError as error:
        raise ConnectionError(f"the login has failed: {error.reason or 'incomplete'}") from None


class Credentials(NamedTuple):
    """The certificate of a run's key in DER, and the TLS contexts that show and trust only it."""

    certificate: bytes
    client: ssl.SSLContext
    server: ssl.SSLContext


def credentials_of(key: SharedKey) -> Credentials:
    """Returns the credentials of a run's key, which are the same on all machines.

    Raises:
        ConfigError: no temporary file can be written.
    """
    return _credentials(key.derive(b"thinwire login"))


@lru_cache(maxsize=16)
def _credentials(seed: bytes) -> Credentials:
    from cryptography import x509
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    private_key = Ed25519PrivateKey.from_private_bytes(seed)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "thinwire")])
    builder = x509.CertificateBuilder(
        issuer_name=name,
        subject_name=name,
        public_key=private_key.public_key(),
        serial_number=1,
        not_valid_before=VALID_FROM,
        not_valid_after=VALID_UNTIL,
    )
    certificate = builder.sign(private_key, algorithm=None)
    der = certificate.public_bytes(serialization.Encoding.DER)
    client = _context(ssl.PROTOCOL_TLS_CLIENT, der)
    server = _context(ssl.PROTOCOL_TLS_SERVER, der)
    server.num_tickets = 0  # No login is resumed.

    # `ssl` reads a private key only from a file. The file's password never leaves this process.
    password = os.urandom(32).hex().encode()
    chain = certificate.public_bytes(serialization.Encoding.PEM) + private_key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.BestAvailableEncryption(password),
    )
    try:
        # Not a NamedTemporaryFile, which Windows cannot open a second time.
        with tempfile.TemporaryDirectory(prefix="thinwire-", ignore_cleanup_errors=True) as folder:
            file = Path(folder, "login.pem")
            file.write_bytes(chain)
            client.load_cert_chain(file, password=password)
            server.load_cert_chain(file, password=password)
    except OSError as error:
        raise ConfigError(
            f"a login needs a temporary file, which cannot be used: {error}. Set TMPDIR to a "
            "folder with free space"
        ) from None
    return Credentials(der, client, server)


def _context(protocol: ssl._SSLMethod, trusted: bytes) -> ssl.SSLContext:
    # Not `create_default_context`, which writes the secrets of TLS to $SSLKEYLOGFILE.
    # `truststore` puts a subclass into `ssl`, which asks the system instead of verifying.
    own_class = next(kind for kind in ssl.SSLContext.__mro__ if kind.__module__ == "ssl")
    context: ssl.SSLContext = own_class(protocol)
    set_in_context(context, "minimum_version", ssl.TLSVersion.TLSv1_3)
    context.check_hostname = False
    set_in_context(context, "verify_mode", ssl.CERT_REQUIRED)
    # If the two sides preferred different curves, TLS would need two more messages.
    context.set_ecdh_curve(CURVE)
    context.load_verify_locations(cadata=trusted)
    return context
