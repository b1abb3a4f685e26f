from thinwire.replica.worker import *
