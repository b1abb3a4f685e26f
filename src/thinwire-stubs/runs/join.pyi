from thinwire.runs.merge import *
