"""Authenticates sessions: a client proves that it has the key before any message is read.

The listener refuses a client's first call, and returns a challenge. The second call carries that
challenge, encrypted, as the proof. Both travel in gRPC's headers, whose size is limited, whereas a
whole message is held in memory before gRPC checks its size. The proof contains random bytes from
both sides, and identifies the session.
"""

from __future__ import annotations

import hmac
import os
import struct
import threading

from thinwire.base.encryption import SharedKey
from thinwire.errors import FrameError

CHALLENGE, PROOF, FINGERPRINT = "challenge-bin", "proof-bin", "fingerprint"
"""The names of the headers."""
VALID = 60.0
"""Seconds in which a challenge must be answered."""
_PROOF_CONTEXT = b"port proof"
_ISSUED = struct.Struct("<d16s")


def prove(challenge: bytes, key: SharedKey) -> bytes:
    """Returns the answer to a challenge."""
    return bytes(key.encrypt(challenge, _PROOF_CONTEXT))


class Gate:
    """Issues challenges and checks proofs. It keeps no state for a caller without the key."""

    def __init__(self, key: SharedKey) -> None:
        self._key, self._secret = key, os.urandom(32)
        self._used: dict[bytes, float] = {}
        self._lock = threading.Lock()

    def challenge(self, now: float) -> bytes:
        """Returns a new challenge."""
        return self._signed(_ISSUED.pack(now, os.urandom(16)))

    def admits(self, proof: bytes, now: float) -> bool:
        """Returns whether `proof` is the first answer to a recent challenge from this gate."""
        try:
            challenge = bytes(self._key.decrypt(proof, _PROOF_CONTEXT))
        except FrameError:
            return False
        if not hmac.compare_digest(challenge, self._signed(challenge[: _ISSUED.size])):
            return False
        with self._lock:
            if challenge in self._used or now - _ISSUED.unpack_from(challenge)[0] > VALID:
                return False
            self._used = {c: t for c, t in self._used.items() if now - t <= 2 * VALID}
            self._used[challenge] = now
        return True

    def _signed(self, issued: bytes) -> bytes:
        return issued + hmac.digest(self._secret, issued, "sha256")
