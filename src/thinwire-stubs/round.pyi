from thinwire.algorithm.one_round import *
