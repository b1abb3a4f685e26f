from thinwire.base.encryption import *
