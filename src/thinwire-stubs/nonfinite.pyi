from thinwire.algorithm.nonfinite import *
