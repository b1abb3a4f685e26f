"""Lets the machines of a run post short texts for each other, without waiting."""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import suppress

from thinwire.base.private_apis.torch import is_known, store_of
from thinwire.script.in_step import Peers


class Noticeboard(ABC):
    """Holds one text per member and topic. If the underlying store fails, texts are just missing.

    Attributes:
        noun: the word for a member in log messages, such as "rank".
        member: this member's index.
        members: the number of members.
        expects_all_to_save: False if usually only the first member saves the model.
    """

    noun: str
    member: int
    members: int
    expects_all_to_save: bool

    @abstractmethod
    def post(self, topic: str, text: str) -> None:
        """Posts this member's text on a topic."""

    @abstractmethod
    def read(self, topic: str) -> dict[int, str]:
        """Returns the other members' texts on a topic, which this member compares with its own."""

    def other_members(self) -> set[int]:
        """Returns the other members."""
        return set(range(self.members)) - {self.member}

    def running(self) -> set[int]:
        """Returns the other members that are known to be running, and so may still post."""
        return set()

    def is_stopping(self) -> bool:
        """Returns whether a signal may be ending this member, which then must not wait."""
        return False


class PostedCheck(ABC):
    """Posts a text, and compares it with the texts of the other members."""

    def __init__(self, board: Noticeboard, topic: str, text: str) -> None:
        self._board = board
        self._topic = topic
        self._polls_left = 2
        board.post(topic, text)

    def compare(self, *_: object) -> None:
        """Compares this member's text with the texts that the other members have posted.

        Call it at the first step and again after rounds, since another machine may reach its first
        step later.
        """
        if not self._polls_left:
            return
        texts = self._board.read(self._topic)
        has_warned = any(self._warn_if_different(member, text) for member, text in texts.items())
        is_done = has_warned or texts.keys() >= self._board.other_members()
        self._polls_left = 0 if is_done else self._polls_left - 1

    @abstractmethod
    def _warn_if_different(self, member: int, text: str) -> bool:
        """Warns if another member's text differs from this member's; returns whether it warned."""


class RankBoard(Noticeboard):
    """The board of DDP mode, in the store of the wrapper's process group. Only rank 0 reads it."""

    noun = "rank"
    expects_all_to_save = False

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self.member = peers.group.rank()
        self.members = peers.group.size()

    def _key(self, topic: str, rank: int) -> str:
        return f"thinwire/checks/{self._peers.name}/{topic}/{rank}"

    def post(self, topic: str, text: str) -> None:
        with suppress(RuntimeError):  # The rank that hosts the store may have exited.
            if self.member and is_known(self._peers.group):
                store = store_of(self._peers.group)
                key = self._key(topic, self.member)
                store.set(key, text)
                store.check([key])  # Unlike `set`, this returns only when the text has arrived.

    def read(self, topic: str) -> dict[int, str]:
        with suppress(RuntimeError):
            if self.member == 0 and is_known(self._peers.group):
                store = store_of(self._peers.group)
                keys = {rank: self._key(topic, rank) for rank in range(1, self.members)}
                return {r: store.get(key).decode() for r, key in keys.items() if store.check([key])}
        return {}
