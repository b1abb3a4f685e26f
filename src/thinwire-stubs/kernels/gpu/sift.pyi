from thinwire.kernels.gpu.select import *
