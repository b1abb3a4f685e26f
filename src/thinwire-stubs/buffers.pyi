from thinwire.replica.buffers import *
