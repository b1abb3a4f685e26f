"""The bytes of encrypted frames, version 1, never change."""

from __future__ import annotations

from pathlib import Path

from tests.transport.ranks.mail import MailTransport, Network, together
from thinwire.base.encryption import SharedKey
from thinwire.transport.ranks import CommStep, PrivateTransport, Recv, Send

GOLDEN = Path(__file__).parent / "private" / "frames.bin"


def frames() -> bytes:
    """What rank 0 of 2 sends to rank 1: a hello and two frames, with fixed random bytes."""
    key = SharedKey(bytes(range(32)), random=lambda n: bytes(range(100, 100 + n)))
    network = Network()

    def job(rank: int) -> None:
        wire = PrivateTransport(key, MailTransport(network, rank, 2))
        for frame in (b"", b"thinwire" * 5):
            wire.sendrecv(CommStep((Send(1 - rank, frame, 40),), (Recv(1 - rank, 40),)))

    together(network, 2, job)
    return b"".join(sent for sender, to, sent in network.seen if (sender, to) == (0, 1))


def test_encrypted_frames_are_what_the_golden_file_holds(rewrite: bool) -> None:
    if rewrite:
        GOLDEN.parent.mkdir(exist_ok=True)
        GOLDEN.write_bytes(frames())
    assert frames() == GOLDEN.read_bytes()
