from thinwire.runtime.handshake import *
