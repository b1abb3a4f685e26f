"""Access to a hub: by TLS, mutual TLS or a token; without any of them only from this machine."""

from __future__ import annotations

import calendar
import hmac
import ipaddress
import logging
import os
import re
import ssl
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import grpc

from thinwire.base.files import read_text
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError
from thinwire.hub.protocol import RejectCode, Rejected

File = str | Path | None
MOST_TOKEN = 1 << 12
"""The most bytes that a token's file may have."""


@dataclass(frozen=True)
class AccessControl:
    """Which callers a hub accepts, and the certificate that it shows them.

    Args:
        certificate: the hub's certificate (PEM), for TLS.
        key: the key of that certificate.
        clients: the authority (PEM) that must have signed a caller's certificate, for mutual TLS.
        names: accepted names in certificates; empty for all that the authority signed.
        token: a secret that callers must send.
        token_file: the file that holds the token, instead of `token`; read again when it changes.
    """

    certificate: Path | None = None
    key: Path | None = None
    clients: Path | None = None
    names: tuple[str, ...] = ()
    token: str | None = field(default=None, repr=False)
    token_file: Path | None = None
    _renewed: Renewed[str] | None = field(default=None, init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        if self.token_file is not None:
            if self.token is not None:
                raise ConfigError("give the token or the file that holds it, not both")
            renewed = Renewed("the hub's token", (self.token_file,), self._read_token)
            object.__setattr__(self, "_renewed", renewed)
            object.__setattr__(self, "token", renewed.now())
        if (self.certificate is None) != (self.key is None):
            raise ConfigError(
                "TLS needs a certificate and its key (--tls-cert, --tls-key); one of them is "
                "missing"
            )
        if self.clients is not None and self.certificate is None:
            raise ConfigError(
                "mutual TLS (--client-ca) needs a certificate of the hub, too (--tls-cert)"
            )
        if self.names and self.clients is None:
            raise ConfigError(
                "to accept only some certificates by name, also give the authority that signed "
                "them (--client-ca)"
            )
        if self.token is not None:
            _check_secret(self.token)

    def _read_token(self) -> str:
        token = read_token(self.token_file) or ""
        _check_secret(token)
        return token

    @property
    def open(self) -> bool:
        """Whether the hub accepts callers without a token and without a certificate."""
        return self.token is None and self.clients is None

    def check_address(self, listen: str) -> str | None:
        """Returns a warning about listening on that address, or None.

        Raises:
            ConfigError: it is no address, or other machines reach it without TLS or a token.
        """
        host, _ = host_and_port(listen)
        if is_loopback(host):
            return "only programs on this machine can reach it" if self.open else None
        if self.open and self.certificate is None:
            raise ConfigError(
                f"anybody who reaches {listen} could join this hub; give it TLS (--tls-cert and "
                "--tls-key), mutual TLS (--client-ca) or a token (--token-file), or listen on "
                "127.0.0.1"
            )
        if self.certificate is None:
            return "the token and the model are sent unencrypted: use TLS outside a private network"
        return "anybody who trusts the hub's certificate may join" if self.open else None

    def certificate_shown(self) -> ShownCertificate | None:
        """Returns the certificate for the hub's port, or None without TLS.

        Raises:
            ConfigError: the certificate, its key or the authority cannot be used.
        """
        if self.certificate is None or self.key is None:
            return None
        return ShownCertificate(self.certificate, self.key, self.clients)

    def renew(self) -> None:
        """Reads the token's file again now, if it has changed."""
        if self._renewed is not None:
            self._renewed.now()

    def owner(self, auth: Mapping[str, Sequence[bytes]]) -> str | None:
        """Returns the listed name in a caller's certificate, None if no names are listed."""
        return min(_names(auth) & set(self.names), default=None)

    def admit(
        self, metadata: Sequence[tuple[str, str | bytes]], auth: Mapping[str, Sequence[bytes]]
    ) -> None:
        """Checks a caller's token and certificate.

        Args:
            metadata: of its call, with the token.
            auth: gRPC's `auth_context`, with the names in its certificate.

        Raises:
            Rejected: the token is missing or wrong, or the certificate has no accepted name.
        """
        if self.names:
            own = _names(auth)
            if not own & set(self.names):
                whose = ", ".join(sorted(own)) or "nobody"
                raise Rejected(
                    RejectCode.CERTIFICATE,
                    f"the worker's certificate is for {whose}, which this hub does not accept",
                )
        if self.token is None:
            return
        header = dict(metadata).get("authorization", "")
        header = header.decode(errors="replace") if isinstance(header, bytes) else header
        token = self.token if self._renewed is None else self._renewed.now()
        if not hmac.compare_digest(header.encode(), f"Bearer {token}".encode()):
            raise Rejected(
                RejectCode.TOKEN,
                "the token is missing or wrong; give the hub's token with token= (hub-status: "
                "--token-file)",
            )


class ShownCertificate:
    """The hub's certificate and the authority for its callers, as they are on the disk now.

    gRPC asks for them at each new connection. Existing connections stay.

    Args:
        certificate: the hub's certificate (PEM).
        key: the key of that certificate.
        clients: the authority (PEM) of callers' certificates; None if they need none.

    Raises:
        ConfigError: a file cannot be read or used.
    """

    def __init__(self, certificate: Path, key: Path, clients: Path | None) -> None:
        self._certificate, self._key, self._clients = certificate, key, clients
        files = [file for file in (certificate, key, clients) if file is not None]
        self._files = Renewed("the hub's certificate", files, self._read)
        self._shown = self._files.now()

    @property
    def ends(self) -> int | None:
        """When the certificate expires, in seconds since 1970; None if that cannot be read."""
        return end_of(self._files.now()[1])

    def renew(self) -> None:
        """Reads the files again now, if one has changed."""
        self._files.now()

    def credentials(self) -> grpc.ServerCredentials:
        """Returns the credentials with which gRPC opens a port."""
        return grpc.dynamic_ssl_server_credentials(
            _configuration(*self._shown), self._news, self._clients is not None
        )

    def _news(self) -> grpc.ServerCertificateConfiguration | None:
        now = self._files.now()
        if now == self._shown:
            return None
        self._shown = now
        return _configuration(*now)

    def _read(self) -> tuple[bytes, bytes, bytes | None]:
        held = read(self._key), read(self._certificate)
        authority = None if self._clients is None else read(self._clients)
        check_pem(self._certificate, self._key, self._clients)
        return *held, authority


def _configuration(
    key: bytes, certificate: bytes, authority: bytes | None
) -> grpc.ServerCertificateConfiguration:
    return grpc.ssl_server_certificate_configuration([(key, certificate)], authority)


def _check_secret(token: str) -> None:
    if len(token) < 8:
        raise ConfigError("the token is shorter than 8 characters; take a longer one")
    check_token(token)


def _names(auth: Mapping[str, Sequence[bytes]]) -> set[str]:
    """Returns the names in a caller's certificate."""
    parts = ("x509_common_name", "x509_subject_alternative_name")
    return {name.decode(errors="replace") for part in parts for name in auth.get(part, ())}


def host_and_port(address: str) -> tuple[str, int]:
    """Returns the host and the port of a "host:port".

    Raises:
        ConfigError: the address has another form.

    Example:
        >>> host_and_port("10.0.0.1:7777"), host_and_port("[::1]:7777")
        (('10.0.0.1', 7777), ('::1', 7777))
    """
    host, colon, port = address.rpartition(":") if isinstance(address, str) else ("", "", "")
    if not colon or "/" in host or not port.isdecimal() or int(port) > 65535:
        raise ConfigError(f"{address!r} is not an address; give host:port")
    return host.strip("[]"), int(port)


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach that host name or address.

    Example:
        >>> [is_loopback(h) for h in ("127.0.0.1", "::1", "localhost", "0.0.0.0", "", "a.org")]
        [True, True, True, False, False, False]
    """
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def check_pem(certificate: File, key: File, authority: File) -> None:
    """Raises a ConfigError unless these files hold a certificate, its key, and an authority's."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        if certificate is not None:
            # Without password="" an encrypted key would make OpenSSL ask on the terminal.
            context.load_cert_chain(certificate, key, password="")
    except OSError as error:
        raise ConfigError(
            f"{certificate} and {key} must be a certificate and its key, in PEM and without a "
            f"password: {error}"
        ) from error
    try:
        if authority is not None:
            context.load_verify_locations(authority)
    except OSError as error:
        raise ConfigError(
            f"{authority} holds no authority's certificate in PEM: {error}"
        ) from error


def check_token(token: str | None) -> None:
    """Raises a ConfigError if gRPC cannot carry that token."""
    if token is None:
        return
    if not isinstance(token, str) or not (token.isascii() and token.isprintable()):
        raise ConfigError("a token must be one line of printable ASCII characters")


def read_token(file: Path | None) -> str | None:
    """Returns the token that a file holds, without the space around it; None for no file.

    Raises:
        ConfigError: it cannot be read, or holds no text.
    """
    if file is None:
        return None
    return read_text(file, MOST_TOKEN, "token").strip()


def read(file: Path) -> bytes:
    """Returns a file's bytes.

    Raises:
        ConfigError: it cannot be read.
    """
    try:
        return file.read_bytes()
    except OSError as error:
        raise ConfigError(f"{file} cannot be read: {error.strerror}") from error


# Files that are renewed on the disk while a process goes on: certificates, keys, secrets.

LOG = logging.getLogger("thinwire.hub")
Stamp = tuple[tuple[int, int, int] | None, ...]
PEM = re.compile(rb"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", re.DOTALL)
DAY = 86_400


class Renewed[T]:
    """The content of some files, which are read again whenever one of them has changed.

    While the new files are invalid, for example a certificate whose key is still missing, the
    previous content stays in use, and the log says so once.

    Args:
        what: the content's name, for the log.
        files: to watch.
        read: reads the files and returns their content; raises a ConfigError if it is invalid.
        log: where changes are reported.
    """

    def __init__(
        self,
        what: str,
        files: Sequence[Path],
        read: Callable[[], T],
        log: logging.Logger = LOG,
    ) -> None:
        self._what, self._files, self._read, self._log = what, tuple(files), read, log
        self._lock = threading.Lock()
        # Taken before the files are read, so that a change meanwhile is noticed the next time.
        self._seen = self._stamp()
        self._value = read()

    def now(self) -> T:
        """Returns the files' content, or the last valid one."""
        with self._lock:
            stamp = self._stamp()
            if stamp != self._seen:
                self._seen = stamp
                self._renew()
            return self._value

    def _renew(self) -> None:
        try:
            value = self._read()
        except ConfigError as error:
            log_warning(
                "damaged-file",
                "%s changed on the disk and cannot be used: %s. The previous content stays in "
                "use until the files are right",
                self._what, error, log=self._log,
            )  # fmt: skip
            return
        if value != self._value:
            self._value = value
            self._log.info("%s was renewed on the disk and is in use now", self._what)

    def _stamp(self) -> Stamp:
        return tuple(_stamp_of(file) for file in self._files)


def _stamp_of(file: Path) -> tuple[int, int, int] | None:
    try:
        found = os.stat(file)
    except OSError:
        return None
    return found.st_mtime_ns, found.st_size, found.st_ino


def end_of(certificate: bytes) -> int | None:
    """Returns when a PEM file's first certificate expires, in seconds since 1970; None for none.

    Python's `ssl` gives this date only for the certificate of a connection. So it is read here: it
    follows version, serial number, algorithm, issuer and the first date (RFC 5280, 4.1).
    """
    found = PEM.search(certificate)
    if found is None:
        return None
    try:
        der = ssl.PEM_cert_to_DER_cert(found[0].decode("ascii"))
        _, signed, _ = _element(der, 0)
        _, at, _ = _element(der, signed)
        tag, _, end = _element(der, at)
        if tag == 0xA0:  # The version, which a certificate of version 1 leaves out.
            at = end
        for _ in range(3):
            _, _, at = _element(der, at)
        _, at, _ = _element(der, at)
        _, _, at = _element(der, at)
        tag, start, end = _element(der, at)
        date = der[start:end].decode("ascii")
        if tag == 0x17:  # A year of two digits: 50 and more are of the last century.
            date = ("19" if date[:2] >= "50" else "20") + date
        year, *rest = int(date[:4]), *(int(date[n : n + 2]) for n in range(4, 14, 2))
        return calendar.timegm((year, *rest))
    except (ValueError, IndexError):
        return None


def _element(der: bytes, at: int) -> tuple[int, int, int]:
    """Returns the tag of the DER element at that byte, and where its content starts and ends."""
    tag, length, start = der[at], der[at + 1], at + 2
    if length & 0x80:
        n = length & 0x7F
        length, start = int.from_bytes(der[start : start + n], "big"), start + n
    return tag, start, start + length
