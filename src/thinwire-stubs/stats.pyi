from thinwire.algorithm.stats import *
