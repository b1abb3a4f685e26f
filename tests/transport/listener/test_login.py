"""Only holders of the key log in, and the key does not open what they send afterwards."""

from __future__ import annotations

import os
import random
import socket
import ssl
import struct
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from datetime import datetime
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from tests.helpers.waiting import until
from tests.transport.listener.forwarder import Forwarder
from thinwire.base.encryption import SECRET, SharedKey, make_key_file
from thinwire.errors import ConfigError, FrameError
from thinwire.transport.listener import acceptor, access, loading_grpc, login, messages, open_place
from thinwire.transport.listener.access import HELLO, PROOF, REPLY, TICKET, Gate, Lane
from thinwire.transport.listener.address import Address
from thinwire.transport.listener.login import Admission, ClientLogin, OtherKey, ServerLogin
from thinwire.transport.listener.messages import Kind, Message, decrypted, encrypted
from thinwire.transport.listener.stream import MAGIC, Stream, _ciphers, _with_length
from thinwire.transport.listener.switchboard import host_as_seen

with loading_grpc():
    grpc = pytest.importorskip("grpc")
    from thinwire.transport.listener import connection
    from thinwire.transport.listener.listener import Listener

KEY = SharedKey(bytes(SECRET))
OTHER_KEY = SharedKey(b"x" * SECRET)
ADMISSION = Admission(b"s" * SECRET, "test")
LANE = Lane(b"s" * SECRET, 0, 1, False)


@pytest.fixture
def port(tmp_path: Path) -> Iterator[int]:
    make_key_file(tmp_path / "key", lambda _: KEY.secret)
    with closing(Listener(tmp_path / "run", Address("127.0.0.1", 0), KEY)) as listener:
        yield listener.port


@pytest.fixture
def call(port: int):
    """Makes each call on a new connection, since the listener allows only two on each."""
    options = ("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)
    with ExitStack() as channels:

        def call(*args, **kwargs):
            channel = channels.enter_context(grpc.insecure_channel(f"127.0.0.1:{port}", options))
            return channel.stream_stream(f"/{messages.SERVICE}/{messages.METHOD}")(*args, **kwargs)

        yield call


def dial(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), 10)


def admits_a_caller(port: int) -> bool:
    with dial(port) as caller:
        return host_as_seen(caller, KEY) == "127.0.0.1"


def rest_of(connected: socket.socket) -> bytes:
    """Returns all that arrives until the other side ends the connection."""
    received = b""
    with suppress(ConnectionError):
        while data := connected.recv(1 << 16):
            received += data
    return received


def record(line: Forwarder) -> dict[str, bytearray]:
    recording = {"up": bytearray(), "down": bytearray()}
    for way, recorded in recording.items():
        line.change[way] = lambda data, recorded=recorded: recorded.extend(data) or data
    return recording


def trusting(key: SharedKey, monkeypatch: pytest.MonkeyPatch) -> ClientLogin:
    """Returns a client with this key that accepts the server of `KEY`, as an intruder would."""
    own = login._credentials.__wrapped__(key.derive(b"thinwire login"))
    own.client.verify_mode = ssl.CERT_NONE
    own = own._replace(certificate=login.credentials_of(KEY).certificate)
    with monkeypatch.context() as patch:
        patch.setattr(login, "credentials_of", lambda _: own)
        return ClientLogin(key)


def test_a_login_gives_the_server_the_clients_secret_and_purpose() -> None:
    client = ClientLogin(KEY)
    server = ServerLogin(KEY, client.hello)
    assert server.admit(client.prove(server.reply, ADMISSION)) == ADMISSION


def test_each_side_refuses_another_key(monkeypatch) -> None:
    client = ClientLogin(KEY)
    with pytest.raises(OtherKey):
        client.prove(ServerLogin(OTHER_KEY, client.hello).reply, ADMISSION)
    client = trusting(OTHER_KEY, monkeypatch)
    server = ServerLogin(KEY, client.hello)
    proof = client.prove(server.reply, ADMISSION)
    with pytest.raises(OtherKey):
        server.admit(proof)


def test_an_authority_that_ssl_was_made_to_trust_admits_nobody() -> None:
    key = SharedKey(os.urandom(SECRET))
    authority = login.credentials_of(OTHER_KEY).certificate
    login.credentials_of(key).client.verify_mode = ssl.CERT_NONE
    login.credentials_of(key).client.load_verify_locations(cadata=authority)
    client = ClientLogin(key)
    with pytest.raises(OtherKey):
        client.prove(ServerLogin(OTHER_KEY, client.hello).reply, ADMISSION)


@pytest.mark.parametrize("damaged", ["hello", "reply", "proof"])
def test_a_truncated_or_random_message_fails_the_login(damaged: str) -> None:
    def attempt(rng: random.Random) -> None:
        def sent(name: str, message: bytes) -> bytes:
            if name != damaged:
                return message
            length = rng.randrange(len(message))
            return message[:length] + rng.randbytes(rng.choice([0, len(message) - length + 4]))

        client = ClientLogin(KEY)
        server = ServerLogin(KEY, sent("hello", client.hello))
        server.admit(sent("proof", client.prove(sent("reply", server.reply), ADMISSION)))

    for seed in range(50):
        with pytest.raises(ConnectionError):
            attempt(random.Random(seed))


def test_the_certificate_is_fixed_and_valid_at_any_time() -> None:
    der = login.credentials_of(KEY).certificate
    assert login._credentials.__wrapped__(KEY.derive(b"thinwire login")).certificate == der
    certificate = x509.load_der_x509_certificate(der)
    # Machines compare these bytes, so they must not depend on the version of `cryptography`.
    assert certificate.signature.hex()[:32] == "d29f7f7405b5d8df49daca86865e5848"
    assert certificate.not_valid_before_utc.year < 1970
    assert certificate.not_valid_after_utc.year == datetime.max.year


def test_no_file_holds_a_readable_private_key(tmp_path, monkeypatch) -> None:
    load, seen = ssl.SSLContext.load_cert_chain, []

    def look(context, file, password) -> None:
        seen.append(Path(file).read_bytes())
        load(context, file, password=password)

    monkeypatch.setattr(ssl.SSLContext, "load_cert_chain", look)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("SSLKEYLOGFILE", str(tmp_path / "secrets"))
    key = SharedKey(os.urandom(SECRET))
    ServerLogin(key, ClientLogin(key).hello)
    with pytest.raises(TypeError, match="encrypted"):
        load_pem_private_key(seen[0], None)
    assert not list(tmp_path.iterdir())


def test_a_listener_without_a_temporary_folder_says_so(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    with pytest.raises(ConfigError, match=r"missing.*Set TMPDIR"):
        Listener(tmp_path / "run", Address("127.0.0.1", 0), SharedKey(os.urandom(SECRET)))


# Streams.


def test_the_key_does_not_open_a_recorded_stream(port: int) -> None:
    secrets: list[bytes] = []
    key = SharedKey(KEY.secret, random=lambda n: secrets.append(os.urandom(n)) or secrets[-1])
    with closing(Forwarder(port)) as line:
        recording = record(line)
        for _ in range(2):
            for recorded in recording.values():
                recorded.clear()
            with dial(line.port) as caller:
                host_as_seen(caller, key)
    up, both = bytes(recording["up"]), bytes(recording["up"] + recording["down"])

    def opens(secret: bytes) -> bool:
        cipher = next(_ciphers(SharedKey(secret), is_from_client=True))
        with suppress(InvalidTag):
            return cipher.decrypt(bytes(12), up[-len("whence") - 16 :], None) == b"whence"
        return False

    # Only this connection's secret opens it. That secret is neither on the wire nor in the key.
    assert [opens(secret) for secret in secrets] == [False, True]
    assert secrets[1] not in both
    assert not opens(KEY.secret)
    # A server with the key cannot recover the secret from the recorded login either.
    with dial(port) as caller:
        caller.sendall(up)
        assert len(rest_of(caller)) < len(recording["down"])
    (length,) = struct.unpack_from("<i", up, len(MAGIC))
    hello, rest = up[len(MAGIC) + 8 :][:length], up[len(MAGIC) + 8 + length :]
    with pytest.raises(ConnectionError, match="the login has failed"):
        ServerLogin(KEY, hello).admit(rest[8:][: struct.unpack_from("<i", rest)[0]])


def test_a_port_refuses_another_key_and_its_caller_learns_why(port: int, monkeypatch) -> None:
    with dial(port) as caller, pytest.raises(OtherKey, match="the same invitation"):
        host_as_seen(caller, OTHER_KEY)
    intruder = trusting(OTHER_KEY, monkeypatch)
    with monkeypatch.context() as patch:
        patch.setattr("thinwire.transport.listener.stream.ClientLogin", lambda _: intruder)
        with dial(port) as caller, pytest.raises(ConnectionError) as refusal:
            host_as_seen(caller, OTHER_KEY)
    assert not isinstance(refusal.value, OtherKey)
    assert admits_a_caller(port)


@pytest.mark.parametrize("sent", ["noise", "garbage", "too long", "half a hello", "no proof"])
def test_a_port_ends_a_broken_login_and_goes_on(port: int, monkeypatch, sent: str) -> None:
    hello = MAGIC + _with_length(ClientLogin(KEY).hello)
    data = {
        "noise": b"t" * 100,
        "garbage": MAGIC + _with_length(bytes(range(200))),
        "too long": MAGIC + struct.pack("<ii", 1 << 30, ~(1 << 30)),
        "half a hello": hello[:100],
        "no proof": hello,
    }[sent]
    with monkeypatch.context() as patch:
        if sent in ("half a hello", "no proof"):  # The others must end without a timeout.
            patch.setattr(acceptor, "HANDSHAKE_TIMEOUT", 0.2)
        with dial(port) as caller:
            caller.sendall(data)
            assert len(rest_of(caller)) <= (login.MAX_MESSAGE if sent == "no proof" else len(MAGIC))
    assert admits_a_caller(port)


def test_a_stream_refuses_a_login_for_another_purpose() -> None:
    first, second = socket.socketpair()
    with first, second, ThreadPoolExecutor(1) as pool:
        server = pool.submit(Stream, second, KEY, "one pair", False)
        Stream(first, KEY, "another pair", True)
        with pytest.raises(ConnectionError, match="'another pair' has arrived at 'one pair'"):
            server.result()


@pytest.mark.parametrize("is_first", [True, False])
def test_a_stream_names_a_peer_of_an_earlier_release(is_first: bool) -> None:
    own, earlier = socket.socketpair()
    with own, earlier:
        earlier.sendall(b"twPeers1" + bytes(32))
        with pytest.raises(ConnectionError, match="does not run this release"):
            Stream(own, KEY, "test", is_first)
        assert earlier.recv(len(MAGIC)) == MAGIC


# Sessions of a listener's store.


def proof_for(call, client: ClientLogin, admission: Admission) -> tuple[tuple[str, bytes], ...]:
    headers = dict(call(iter(()), metadata=((HELLO, client.hello),)).trailing_metadata())
    return (TICKET, headers[TICKET]), (PROOF, client.prove(headers[REPLY], admission))


def test_the_key_does_not_open_a_recorded_session(port: int, tmp_path, monkeypatch) -> None:
    sent: list[tuple[SharedKey, bytes]] = []

    def noting(outgoing, key, direction) -> Iterator[bytes]:
        for message in encrypted(outgoing, key, direction):
            sent.append((key, message))
            yield message

    monkeypatch.setattr(connection, "encrypted", noting)
    with closing(Forwarder(port)) as line:
        recording = record(line)
        for _ in range(2):
            with closing(
                open_place(f"thinwire://127.0.0.1:{line.port}", key=tmp_path / "key")
            ) as s:
                s.names("")
    (session_key, first_message), (later_key, _) = sent[0], sent[-1]
    assert first_message in recording["up"]
    assert session_key.secret not in recording["up"] + recording["down"]
    assert next(decrypted([first_message], session_key, b"up")).kind == Kind.FOLLOW
    for key in (KEY, later_key):
        with pytest.raises(FrameError, match="another key"):
            next(decrypted([first_message], key, b"up"))


def test_only_a_fresh_login_opens_a_session_and_messages_have_a_limit(
    call, tmp_path, monkeypatch
) -> None:
    def create(name: str, headers, size: int = 1, secret: bytes = LANE.secret) -> str:
        sent = encrypted([Message(Kind.CREATE, 1, name, bytes(size))], SharedKey(secret), b"up")
        try:
            list(call(sent, metadata=headers, timeout=20))
        except grpc.RpcError as error:
            return str(error.code().name)
        return "OK"

    used = proof_for(call, ClientLogin(KEY), LANE.admission())
    assert create("admitted", used) == "OK"
    fresh_ticket = proof_for(call, ClientLogin(KEY), LANE.admission())[0]
    for headers in (
        (),
        ((HELLO, b""),),
        ((HELLO, bytes(range(200))),),
        used,
        (fresh_ticket, used[1]),
        proof_for(call, trusting(OTHER_KEY, monkeypatch), LANE.admission()),
        proof_for(call, ClientLogin(KEY), ADMISSION),
    ):
        assert create("refused", headers) == "UNAUTHENTICATED"
    lane = LANE._replace(secret=os.urandom(SECRET))
    headers = proof_for(call, ClientLogin(KEY), lane.admission())
    assert create("long", headers, messages.LIMIT, lane.secret) == "RESOURCE_EXHAUSTED"
    until(lambda: sorted(os.listdir(tmp_path / "run")) == [".lock", "admitted"])


def test_logins_without_a_proof_do_not_pile_up(monkeypatch) -> None:
    monkeypatch.setattr(access, "MAX_PENDING", 2)
    gate, proofs = Gate(KEY), []
    for _ in range(3):
        client = ClientLogin(KEY)
        ticket, reply = gate.answer(client.hello)
        proofs.append((ticket, client.prove(reply, LANE.admission())))
    with pytest.raises(ConnectionError, match="does not know this login"):
        gate.admit(*proofs[0])
    assert gate.admit(*proofs[1]) == LANE


def test_a_client_of_another_release_gets_one_line(port: int, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(connection, "SERVICE", "thinwire.Port1")
    with pytest.raises(ConfigError, match=r"^[^\n]*install the same release on all machines$"):
        open_place(f"thinwire://127.0.0.1:{port}", key=tmp_path / "key").names("")


OTHER_TLS = """
import sys
if sys.argv[1] == "truststore":
    import contextlib, truststore
    from truststore import _api
    # As on Windows and macOS, where it switches OpenSSL's verification off.
    @contextlib.contextmanager
    def unverified(context):
        type(context).__mro__[1].verify_mode.__set__(context, 0)
        yield
    _api._configure_context = unverified
    truststore.inject_into_ssl()
from thinwire.base.encryption import SharedKey
from thinwire.transport.listener.login import Admission, ClientLogin
client = ClientLogin(SharedKey(bytes(32)))
print(client.hello.hex(), flush=True)
print(client.prove(bytes.fromhex(input()), Admission(b"s" * 32, "test")).hex())
"""


@pytest.mark.parametrize("other", ["curves", "truststore"])
def test_a_client_with_another_tls_setup_logs_in(other: str, tmp_path: Path) -> None:
    if other == "truststore":
        pytest.importorskip("truststore")
    config = "openssl_conf=a\n[a]\nssl_conf=b\n[b]\nsystem_default=c\n[c]\nGroups=ffdhe2048:P-256\n"
    (tmp_path / "openssl.cnf").write_text(config)
    variables = os.environ | {"OPENSSL_CONF": str(tmp_path / "openssl.cnf")}
    words = [sys.executable, "-c", OTHER_TLS, other]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(words, env=variables, text=True, **pipes) as client:
        server = ServerLogin(KEY, bytes.fromhex(client.stdout.readline()))
        proof = client.communicate(server.reply.hex())[0]
    assert server.admit(bytes.fromhex(proof)) == ADMISSION
