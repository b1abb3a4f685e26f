from thinwire.base.heap import *
from thinwire.base.log import *
from thinwire.replica.summary import *
from thinwire.replica.unsent import *
