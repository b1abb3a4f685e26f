"""Carries a login in gRPC's headers, so that a client has logged in before any message is read.

A client's first call has the hello of login.py. The listener refuses that call, and returns its
reply and a ticket. The second call has the ticket and the proof, and becomes a *lane*: one of the
connections that together carry a client's *session*, its stream of messages.

Headers have a limited size, whereas gRPC holds a whole message in memory before it checks its size.
"""

from __future__ import annotations

import os
import re
import threading
from typing import NamedTuple

from thinwire.base.encryption import SharedKey
from thinwire.transport.listener.login import Admission, ServerLogin, credentials_of

HELLO, REPLY, PROOF = "hello-bin", "reply-bin", "proof-bin"
TICKET, FINGERPRINT = "ticket-bin", "fingerprint"
"""The names of the headers. The fingerprint of the listener's key serves only error messages."""
MAX_PENDING = 512
"""The maximum number of logins that wait for their proof. A further one displaces the oldest."""
_PURPOSE = re.compile(r"lane (\d) of (\d), (own|far)")


class Lane(NamedTuple):
    """One connection of a session, as its client describes it in the login.

    Args:
        secret: the session's secret, which is the same in all its lanes.
        number: the lane's index in the session.
        lanes: the number of lanes in the session.
        is_own: whether the client runs on the listener's machine.
    """

    secret: bytes
    number: int
    lanes: int
    is_own: bool

    def admission(self) -> Admission:
        """Returns what the client sends in this lane's login."""
        side = "own" if self.is_own else "far"
        return Admission(self.secret, f"lane {self.number} of {self.lanes}, {side}")

    @staticmethod
    def of(admission: Admission) -> Lane:
        """Inverts `admission`; raises a ConnectionError if the login has another purpose."""
        match = _PURPOSE.fullmatch(admission.purpose)
        if match is None:
            raise ConnectionError("the login was not meant for a listener's store")
        return Lane(admission.secret, int(match[1]), int(match[2]), match[3] == "own")


class Gate:
    """Holds the listener's side of each login between the client's two calls."""

    def __init__(self, key: SharedKey) -> None:
        credentials_of(key)  # If this fails, the listener must not open its port.
        self._key = key
        self._pending: dict[bytes, ServerLogin] = {}
        self._lock = threading.Lock()

    def answer(self, hello: bytes) -> tuple[bytes, bytes]:
        """Returns a ticket and the reply to a hello; raises a ConnectionError if it is invalid."""
        login = ServerLogin(self._key, hello)
        ticket = os.urandom(16)
        with self._lock:
            self._pending[ticket] = login
            if len(self._pending) > MAX_PENDING:
                del self._pending[next(iter(self._pending))]
        return ticket, login.reply

    def admit(self, ticket: bytes, proof: bytes) -> Lane:
        """Completes a ticket's login, at most once; raises a ConnectionError if that fails."""
        with self._lock:
            login = self._pending.pop(ticket, None)
        if login is None:
            raise ConnectionError("the listener does not know this login")
        return Lane.of(login.admit(proof))
