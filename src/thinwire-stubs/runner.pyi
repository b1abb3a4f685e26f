from thinwire.runtime.runner import *
