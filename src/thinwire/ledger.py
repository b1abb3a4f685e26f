"""`Ledger` and `conservation_error`, under the name that the docs use."""

from thinwire.algorithm.ledger import *  # noqa: F403
