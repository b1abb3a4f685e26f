from thinwire.replica.buffers import *
from thinwire.replica.parameters import *
from thinwire.replica.writes.changes import *
