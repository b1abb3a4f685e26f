"""Rounds over torchft: workers may die, return and join, and nothing is lost or counted twice.

Elastic groups are stable and frozen: they keep working, but get no new features.
"""

from thinwire.elastic.attempts import Elastic, Mean
from thinwire.elastic.quorum import Lighthouse, Quorum

__all__ = ["Elastic", "Lighthouse", "Mean", "Quorum"]
