from thinwire.research.gossip import *
