from thinwire.replica.settings import *
