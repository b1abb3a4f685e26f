from thinwire.exchange.gossip import *
