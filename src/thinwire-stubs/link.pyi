from thinwire.transport.link import *
