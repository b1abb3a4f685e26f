from thinwire.runtime.clock import *
