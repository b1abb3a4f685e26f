from thinwire.base.busiest import *
