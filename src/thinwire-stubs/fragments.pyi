from thinwire.algorithm.fragments import *
