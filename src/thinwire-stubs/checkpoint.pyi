from thinwire.runtime.state_dict import *
