from thinwire.runtime.round import *
