from thinwire.topology.static import *
