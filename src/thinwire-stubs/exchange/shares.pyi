from thinwire.exchange.bound import *
