from thinwire.algorithm.in_place import *
