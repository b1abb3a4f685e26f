from thinwire.runtime.consistency import *
