"""How a worker reaches its hub: address, connections, streams with bounded waits, and retries."""

from __future__ import annotations

import ipaddress
import json
import logging
import os
import socket
import ssl
import time
from base64 import b64encode
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from queue import Empty, SimpleQueue
from threading import Event, Lock, Thread
from typing import Any
from urllib.parse import unquote, urlsplit

import grpc

from thinwire import version
from thinwire.base.arguments import in_range
from thinwire.base.backoff import doubling
from thinwire.base.forks import check_not_forked, left_to_parent
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError, TransportError
from thinwire.hub import protocol
from thinwire.hub.access import (
    File,
    Renewed,
    check_pem,
    check_token,
    host_and_port,
    is_loopback,
    read,
)
from thinwire.hub.hub_pb2 import (
    Down,
    SettingsRequest,
    StatusRequest,
    Up,
)
from thinwire.hub.hub_pb2_grpc import HubStub
from thinwire.hub.settings import Description

LOOK = 3.0
"""Seconds that each step of `fault` may take."""
LONGEST = 1 << 16
"""The maximum number of bytes read from a proxy's response."""


@dataclass(frozen=True)
class Proxy:
    """The HTTP proxy that gRPC goes through.

    Args:
        variable: the environment variable that names it.
        url: that variable's value.
    """

    variable: str
    url: str

    def __str__(self) -> str:
        # Without the user and the password that may be in the URL.
        host, port = self.at
        return f"the proxy {host}:{port} (of the variable {self.variable})"

    @property
    def at(self) -> tuple[str, int]:
        """The proxy's host and port."""
        parts = urlsplit(self.url)
        return parts.hostname or "", parts.port or 80

    def connect(self, line: socket.socket, host: str, port: int) -> str:
        """Requests a tunnel; returns the first line of the proxy's response, or "" if none came."""
        parts, asked = urlsplit(self.url), [f"CONNECT {host}:{port} HTTP/1.1", f"Host: {host}"]
        if parts.username:
            who = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
            asked.append(f"Proxy-Authorization: Basic {b64encode(who.encode()).decode()}")
        answer = b""
        try:
            line.sendall("\r\n".join((*asked, "", "")).encode())
            while b"\r\n\r\n" not in answer and len(answer) < LONGEST and (more := line.recv(4096)):
                answer += more
        except OSError:
            pass  # Treat the bytes received so far as the response.
        return answer.partition(b"\r\n")[0].decode(errors="replace")


def proxy_for(host: str) -> Proxy | None:
    """Returns the proxy between this process and a host, or None for a direct connection.

    It reads the variables that gRPC reads. Loopback never goes through a proxy: on the proxy's
    machine that address is the proxy itself.
    """
    if is_loopback(host) or _is_exempt(host):
        return None
    for variable in ("grpc_proxy", "https_proxy", "http_proxy"):
        url = os.environ.get(variable)
        if url:
            # gRPC uses a proxy only if its URL begins with http://, and else connects directly.
            return Proxy(variable, url) if url.lower().startswith("http://") else None
    return None


def _is_exempt(host: str) -> bool:
    """Whether no_proxy lists a host: by the end of its name, by a network, or "*" for all."""
    listed = [os.environ.get(variable) for variable in ("no_grpc_proxy", "no_proxy")]
    entries = [entry.strip().lower() for entry in (listed[0] or listed[1] or "").split(",")]
    return any(e == "*" or host.lower().endswith(e) or _within(host, e) for e in entries if e)


def _within(host: str, network: str) -> bool:
    try:
        return ipaddress.ip_address(host) in ipaddress.ip_network(network, strict=False)
    except ValueError:
        return False  # The host or the network is a name, not an address.


@dataclass(frozen=True)
class Fault:
    """A diagnosed reason why a worker cannot connect to its hub.

    Args:
        why: a description of the problem and how to fix it.
        lasts: whether the problem is permanent, so that waiting does not help.
    """

    why: str
    lasts: bool = True


def fault(host: str, port: int, authority: bytes | None, certified: bool) -> Fault | None:
    """Diagnoses problems with a hub's certificate, its TLS setup, or the proxy in front of it.

    This opens one more connection, and sends the hub nothing but a TLS handshake.

    Args:
        host: the hub's host.
        port: the hub's port.
        authority: PEM of the authority that signed the hub's certificate; None without TLS.
        certified: whether this worker has a client certificate.

    Returns:
        The fault, or None if none was found. The hub may then be down temporarily.
    """
    proxy = proxy_for(host)
    try:
        at = (host, port) if proxy is None else proxy.at
        line = socket.create_connection(at, LOOK)
    except OSError as error:
        if proxy is None:
            return None
        return Fault(f"{proxy} cannot be reached: {error}. {_without(host)}", lasts=False)
    with line:
        line.settimeout(LOOK)
        if proxy is not None:
            answer = proxy.connect(line, host, port)
            code = (*answer.split(), "")[1]
            if not code.startswith("2"):
                # A 5xx code means that the proxy cannot reach the hub, which may be down for now.
                refusal = f"{proxy} refuses to connect to the hub: {answer!r}. {_without(host)}"
                return Fault(refusal, lasts=code.startswith("4"))
        why = _of_plain(line) if authority is None else _of_tls(line, host, authority, certified)
    return None if why is None else Fault(why)


def _without(host: str) -> str:
    return f"If the hub can be reached without a proxy, add {host} to the variable no_proxy"


def _of_plain(line: socket.socket) -> str | None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        context.wrap_socket(line).close()
    except OSError:
        return None  # No TLS there either.
    return (
        "the hub uses TLS, and this side does not; give authority= (hub-status: --ca), the PEM "
        "file of the authority that signed the hub's certificate"
    )


def _of_tls(line: socket.socket, host: str, authority: bytes, certified: bool) -> str | None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # Like gRPC, accept an authority whose certificate is not self-signed.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.set_alpn_protocols(["h2"])
    context.load_verify_locations(cadata=authority.decode(errors="replace"))
    try:
        secured = context.wrap_socket(line, server_hostname=host)
    except ssl.SSLCertVerificationError as error:
        return (
            f"the hub's certificate is not accepted: {error.verify_message.rstrip('.')}. It must "
            f"be valid today, be for {host!r}, and be signed by authority= (hub-status: --ca)"
        )
    except ssl.SSLEOFError:
        return None  # The peer hung up, as a relay does while the hub behind it is down.
    except ssl.SSLError as error:
        return (
            f"the TLS connection failed ({error.reason}). If the hub has no TLS, leave out "
            "authority= (hub-status: --ca)"
        )
    except OSError:
        return None
    with secured:
        try:
            # A hub sends first. A hub that wants another certificate instead closes the connection,
            # as gRPC does, or sends an alert, as TLS specifies.
            if secured.recv(1):
                return None
        except TimeoutError:
            return None
        except OSError:
            pass
    if certified:
        return (
            "the hub does not accept this worker's certificate; it must be valid today, and be "
            "signed by the hub's --client-ca"
        )
    return (
        "the hub asks for a certificate; give one that its --client-ca signed, with certificate= "
        "and key= (hub-status: --cert, --key)"
    )


LOOKS, GAP = 0.5, 2.0
"""Seconds between clock readings, and the gap that indicates that the machine was suspended."""


class Awake:
    """A clock that counts the seconds this process has run, excluding time spent suspended.

    Timeouts use this clock. By the system's clock, a worker on a laptop that wakes up would have
    waited for its hub all night, and would give up before its network is back.

    Attributes:
        wakes: how often the machine was suspended.
    """

    def __init__(self) -> None:
        self.wakes = 0
        self._seconds = 0.0
        self._seen: float | None = None
        self._lock = Lock()

    def __call__(self) -> float:
        """Returns the seconds since the first call."""
        with self._lock:
            now = time.monotonic()
            if self._seen is None:
                Thread(target=self._look, daemon=True, name="thinwire-awake").start()
            else:
                gap = max(0.0, now - self._seen)
                self.wakes += gap > GAP
                self._seconds += min(gap, GAP)
            self._seen = now
            return self._seconds

    def _look(self) -> None:
        pause = Event()
        while not pause.wait(LOOKS):
            self()


awake = Awake()

SILENCE = 120.0
"""Seconds after which a worker reconnects if the hub has neither sent nor accepted any data."""


class Ended(grpc.RpcError):  # type: ignore[misc]
    """A stream ended before the expected reply.

    Args:
        why: the reason, for the user.
        code: the status code, as in gRPC's own errors.
    """

    def __init__(
        self,
        why: str = "the hub ended the stream",
        code: grpc.StatusCode = grpc.StatusCode.UNAVAILABLE,
    ) -> None:
        super().__init__(why)
        self._why, self._code = why, code

    def code(self) -> grpc.StatusCode:
        return self._code

    def details(self) -> str:
        return self._why


class Call:
    """One gRPC stream to a hub.

    gRPC waits for a message without a timeout, and if its threads are stuck, even cancelling does
    not end the wait. So a helper thread waits for gRPC, and the worker waits for that thread for at
    most `silence` seconds.

    Args:
        channel: the channel to the hub.
        metadata: the call's gRPC metadata.

    Attributes:
        silence: the timeout of `recv` in seconds.
    """

    def __init__(self, channel: grpc.Channel, metadata: tuple[tuple[str, str], ...]) -> None:
        self.silence = SILENCE
        self.messages: SimpleQueue[Up | None] = SimpleQueue()
        self._received: SimpleQueue[Down | grpc.RpcError] = SimpleQueue()
        self._moved = awake()
        self._call = left_to_parent(HubStub(channel).Train(self._outgoing(), metadata=metadata))
        Thread(
            target=_listen, args=(self._call, self._received), daemon=True, name="thinwire-listen"
        ).start()

    @property
    def still(self) -> float:
        """Seconds since the last activity on this stream."""
        return awake() - self._moved

    def send(self, *messages: Up) -> None:
        """Queues messages to be sent in order, without blocking."""
        for message in messages:
            self.messages.put(message)

    def recv(self) -> Down:
        """Returns the hub's next message.

        Raises:
            grpc.RpcError: the stream ended, or was idle in both directions for `silence` seconds.
        """
        self._moved = awake()
        while True:
            left = self.silence - self.still
            if left <= 0.0:
                why = f"the hub has sent nothing for {self.silence:g} s"
                raise Ended(why, grpc.StatusCode.DEADLINE_EXCEEDED)
            try:
                message = self._received.get(timeout=left)
            except Empty:
                continue  # A piece may have been sent in the meantime.
            if isinstance(message, grpc.RpcError):
                raise message
            return message

    def finish(self, seconds: float) -> None:
        """Closes the sending side, and waits until the hub closes or is silent for `seconds`."""
        self.messages.put(None)
        self.silence = seconds
        try:
            while True:
                self.recv()
        except grpc.RpcError:
            pass  # The stream has ended, or else the hub's timeout will end it.

    def cancel(self) -> None:
        """Ends the stream at once, without notice."""
        self.messages.put(None)
        self._call.cancel()

    def _outgoing(self) -> Iterator[Up]:
        while (message := self.messages.get()) is not None:
            if message.WhichOneof("said") == "piece":
                # gRPC only takes a piece once the previous one is sent, which shows that the hub is
                # still receiving. A heartbeat is sent even if the hub is stuck.
                self._moved = awake()
            yield message


def _listen(call: Any, received: SimpleQueue[Down | grpc.RpcError]) -> None:
    try:
        for message in call:
            received.put(message)
        received.put(Ended())
    except grpc.RpcError as error:
        received.put(error)


LOG = logging.getLogger("thinwire")
FIRST_WAIT, LONGEST_WAIT = 0.1, 1.6
"""The first and the longest wait between connection attempts, in seconds. The wait doubles each
time, and a hub that comes back is found within 2 s."""
ANSWER = 30.0
"""Seconds that a request for a hub's settings or status may take."""
CLOSING = 5.0
"""Seconds to wait for gRPC to close a connection, which it does at once unless it is stuck."""
AGAIN = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.UNKNOWN,
    grpc.StatusCode.INTERNAL,
)
"""gRPC status codes after which a worker tries again; all others are refusals."""


class HubRefused(TransportError):
    """The hub refuses this worker or its message.

    Args:
        code: the gRPC status code's name.
        sentence: the hub's reason.
    """

    def __init__(self, code: str, sentence: str) -> None:
        self.code = code
        self.sentence = sentence
        super().__init__(f"the hub refuses ({code}): {sentence}")


Pem = tuple[bytes | None, bytes | None, bytes | None]
"""The authority's certificate, the worker's certificate, and the worker's private key."""


@dataclass(frozen=True)
class HubEndpoint:
    """A hub's address, and the credentials with which a worker connects to it.

    Args:
        address: "host:port".
        token: the hub's secret.
        authority: PEM of the authority that signed the hub's certificate; turns TLS on.
        certificate: PEM of the worker's own certificate, for mutual TLS.
        key: PEM of the private key for `certificate`.
        patience: seconds to keep trying while the hub cannot be reached.

    Raises:
        ConfigError: the address or the token is invalid, or the certificate lacks its key or TLS.
    """

    address: str
    token: str | None = field(default=None, repr=False)
    authority: bytes | None = field(default=None, repr=False)
    certificate: bytes | None = field(default=None, repr=False)
    key: bytes | None = field(default=None, repr=False)
    patience: float = 300.0
    _files: Renewed[Pem] | None = field(default=None, init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        host, port = host_and_port(self.address)
        if not host or not port:
            raise ConfigError(f"{self.address!r} is not an address; give host:port of the hub")
        if isinstance(self.token, str):
            # Strip the token as the hub does, whose token file ends in a line break.
            object.__setattr__(self, "token", self.token.strip())
        check_token(self.token)
        in_range(self, "patience", self.patience, 0.0, 1e9)
        if (self.certificate is None) != (self.key is None):
            raise ConfigError("mutual TLS needs a certificate and its key; one of them is missing")
        if self.certificate is not None and self.authority is None:
            raise ConfigError(
                "a certificate can be used only with TLS, and TLS needs authority=: the PEM file "
                "of the authority that signed the hub's certificate"
            )

    @staticmethod
    def with_files(
        address: str,
        token: str | None,
        authority: File,
        certificate: File,
        key: File,
        patience: float,
    ) -> HubEndpoint:
        """Returns an endpoint with certificates from files (PEM), read again when they change.

        Raises:
            ConfigError: as for `HubEndpoint`, or a file cannot be read or used.
        """
        given = authority, certificate, key

        def held() -> Pem:
            signer, own, secret = (None if f is None else read(Path(f)) for f in given)
            # Otherwise gRPC would keep retrying with invalid files until `patience` runs out.
            if (certificate is None) == (key is None):
                check_pem(certificate, key, authority)
            return signer, own, secret

        files = [Path(file) for file in given if file is not None]
        renewed = Renewed("a certificate of this worker", files, held, LOG)
        endpoint = HubEndpoint(address, token, *renewed.now(), patience)
        object.__setattr__(endpoint, "_files", renewed)
        return endpoint

    @property
    def pem(self) -> Pem:
        """The authority, the worker's certificate and its key, as they are on the disk now."""
        if self._files is None:
            return self.authority, self.certificate, self.key
        return self._files.now()

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        """The metadata of every call: the token, if there is one."""
        return () if self.token is None else (("authorization", f"Bearer {self.token}"),)

    @property
    def hint(self) -> str:
        """Troubleshooting advice for a failed connection, based on this endpoint's TLS settings."""
        if self.authority is None:
            return (
                "Is the hub running, and without TLS? If it has TLS, give authority= "
                "(hub-status: --ca)"
            )
        if self.certificate is None:
            return (
                "Did authority= sign the hub's certificate, for this host name? Does the hub ask "
                "for a certificate of yours?"
            )
        return "Did authority= sign the hub's certificate, and did the hub's authority sign yours?"

    def channel(self) -> grpc.Channel:
        """Returns a new channel.

        Raises:
            ConfigError: this process was forked from one that has called a hub.
        """
        check_not_forked()
        direct = proxy_for(host_and_port(self.address)[0]) is None
        options = (
            *protocol.OPTIONS,
            *protocol.DIALLING,
            ("grpc.enable_http_proxy", int(not direct)),
        )
        authority, certificate, key = self.pem
        if authority is None:
            return grpc.insecure_channel(self.address, options=options)
        secured = grpc.ssl_channel_credentials(authority, key, certificate)
        return grpc.secure_channel(self.address, secured, options=options)

    def fault(self) -> Fault | None:
        """Connects once more to diagnose why the hub is unreachable; None if no cause is found."""
        host, port = host_and_port(self.address)
        return fault(host, port, self.pem[0], self.certificate is not None)

    def settings(self) -> Description:
        """Returns the hub's settings; raises as `Connection.settings` does."""
        with Connection(self) as line:
            return line.settings()

    def status(self) -> dict[str, Any]:
        """Returns the hub's status; raises as `Connection.settings` does."""
        with Connection(self) as line:
            return line.status()


class Connection:
    """A connection to a hub that successive calls share, and that is reopened after each failure.

    Far from the hub, most of the time to join is spent connecting: three round trips with TLS. A
    new channel connects immediately and resolves the hub's address again, whereas an old one would
    wait out its own backoff. A connection closes itself when it is garbage-collected.

    Args:
        endpoint: the hub's address and the worker's credentials.
        worker: the worker's name, for the log.
    """

    def __init__(self, endpoint: HubEndpoint, worker: str | None = None) -> None:
        self.endpoint, self.worker = endpoint, worker
        self._open: grpc.Channel | None = None

    def __enter__(self) -> Connection:
        return self

    def __exit__(self, *_: object) -> None:
        self.hang_up()

    def settings(self) -> Description:
        """Returns the hub's settings.

        Raises:
            HubRefused, TransportError: the hub refuses, or cannot be reached.
        """
        request = SettingsRequest(protocol=version.COMPATIBILITY, release=version.__version__)
        reply = self._ask("Settings", request)
        settings: Description = json.loads(reply.settings)
        return settings

    def status(self) -> dict[str, Any]:
        """Returns the hub's status; raises as `settings` does."""
        status: dict[str, Any] = json.loads(self._ask("Status", StatusRequest()).status)
        return status

    def train(self) -> Call:
        """Returns a new stream, on which a worker trains."""
        return Call(self._channel, self.endpoint.metadata)

    def hang_up(self) -> None:
        """Closes the connection; the next call reconnects."""
        channel, self._open = self._open, None
        if channel is None:
            return
        closing = Thread(target=channel.close, daemon=True, name="thinwire-close")
        closing.start()
        closing.join(CLOSING)

    @property
    def _channel(self) -> grpc.Channel:
        if self._open is None:
            self._open = left_to_parent(self.endpoint.channel())
        return self._open

    def _ask(self, method: str, request: Any) -> Any:
        waits = Backoff(self.endpoint, worker=self.worker)
        while True:
            ask = getattr(HubStub(self._channel), method)
            try:
                answer = ask(request, metadata=self.endpoint.metadata, timeout=ANSWER)
            except grpc.RpcError as error:
                self.hang_up()
                waits.after(error)
            else:
                waits.found()
                return answer


class Backoff:
    """Bounded exponential backoff between connection attempts while a hub is unreachable.

    Args:
        endpoint: the hub's endpoint, whose `patience` limits the retries.
        knows: whether the worker was connected before. If so, a rejected certificate is the hub's
            fault, and the worker waits for a new one. Otherwise it fails immediately.
        worker: the worker's name, for the log.
    """

    def __init__(
        self, endpoint: HubEndpoint, knows: bool = False, worker: str | None = None
    ) -> None:
        self.endpoint, self._knows = endpoint, knows
        self._waits = doubling(FIRST_WAIT, LONGEST_WAIT)
        self._who = "" if worker is None else f"worker {worker!r}: "
        self._since: float | None = None
        self._first = 0.0
        self._wakes = awake.wakes
        self._logged, self._still = "", 0.0

    def found(self) -> None:
        """Records that the hub was reached, so that `patience` restarts at the next failure.

        The waits keep growing, in case the hub accepts each connection and then fails.
        """
        if self._since is not None:
            log_warning(
                "unreachable",
                "%sconnected to the hub at %s again after %.0f s",
                self._who, self.endpoint.address, awake() - self._first,
            )  # fmt: skip
        self._since = None

    def after(self, error: grpc.RpcError, still: float = 0.0) -> None:
        """Waits before the next connection attempt.

        Args:
            error: the error that ended the last attempt.
            still: the seconds for which the connected hub had neither sent nor accepted any data.

        Raises:
            HubRefused: trying again would not help.
            TransportError: `patience`, counted from the first failure, has run out; or the first
                connection fails for a reason that waiting cannot fix.
        """
        code, details = error.code(), error.details() or ""
        if code not in AGAIN:
            raise HubRefused(code.name, details) from None
        now = awake()
        if awake.wakes != self._wakes:
            # A machine that wakes needs a while until its network is back.
            self._wakes, self._still = awake.wakes, 0.0
            self._since = None if self._since is None else now
        self._still += still
        if self._still > self.endpoint.patience:
            # Unlike the timeout for an unreachable hub, this one does not restart on reconnecting.
            raise TransportError(
                f"the hub at {self.endpoint.address} can be reached but has not replied for "
                f"{self._still:.0f} s ({details}). Look at its log, its disk and its load"
            ) from None
        # Only an error from gRPC itself can mean that there was no connection.
        fault = self.endpoint.fault() if isinstance(error, grpc.Call) else None
        where = f"the hub at {self.endpoint.address} cannot be reached"
        if fault is not None and fault.lasts and not self._knows:
            raise TransportError(f"{where}: {fault.why}") from None
        why = f"{details} ({code.name})" if fault is None else fault.why
        now = awake()
        if self._since is None:
            self._since, self._first, self._logged = now, now, ""
        if why != self._logged:
            self._logged = why
            log_warning(
                "unreachable",
                "%s%s: %s; trying again for up to %g s",
                self._who, where, why, self.endpoint.patience,
            )  # fmt: skip
        wait = next(self._waits)
        if now + wait > self._since + self.endpoint.patience:
            hint = f". {self.endpoint.hint}" if fault is None else ""
            raise TransportError(f"{where} for {self.endpoint.patience:g} s: {why}{hint}") from None
        time.sleep(wait)
