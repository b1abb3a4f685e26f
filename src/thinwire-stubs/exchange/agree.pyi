from thinwire.exchange.consensus import *
