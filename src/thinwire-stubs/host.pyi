from thinwire.base.host import *
