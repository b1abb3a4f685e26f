from thinwire.base.piecewise import *
