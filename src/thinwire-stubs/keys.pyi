from thinwire.base.rng import *
