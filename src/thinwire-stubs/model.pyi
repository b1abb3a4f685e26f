from thinwire.replica.buffers import *
from thinwire.replica.changes import *
from thinwire.replica.parameters import *
