from thinwire.base.units import *
