"""Exchanges from papers, as baselines to compare with. No default uses them.

Their public names are exported by `thinwire`, and `presets.py` has a preset for each method.
"""

from thinwire.algorithm.baselines.gossip import DPSGD, Choco, DeepSqueeze, EdgeGossip
from thinwire.algorithm.baselines.marsit import Marsit

__all__ = ["DPSGD", "Choco", "DeepSqueeze", "EdgeGossip", "Marsit"]
