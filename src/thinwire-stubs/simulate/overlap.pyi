from thinwire.simulate.plan import *
