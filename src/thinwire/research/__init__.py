"""Exchanges from papers, as baselines to compare with. No default uses them.

Their public names are those of `thinwire`, and `presets.py` has a preset for each paper's method.
"""

from thinwire.research.gossip import DPSGD, Choco, DeepSqueeze, EdgeGossip
from thinwire.research.marsit import Marsit

__all__ = ["DPSGD", "Choco", "DeepSqueeze", "EdgeGossip", "Marsit"]
