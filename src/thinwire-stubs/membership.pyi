from thinwire.replica.connect import *
from thinwire.replica.membership import *
