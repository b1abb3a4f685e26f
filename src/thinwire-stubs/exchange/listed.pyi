from thinwire.exchange.partial_gather import *
