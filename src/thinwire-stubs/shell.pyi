from thinwire.optimizer import *
