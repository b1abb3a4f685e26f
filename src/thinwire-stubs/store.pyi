from thinwire.base.store import *
