from thinwire.replica.site import *
