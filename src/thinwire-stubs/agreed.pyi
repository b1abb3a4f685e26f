from thinwire.runtime.agreed_block import *
from thinwire.runtime.agreed_loads import *
from thinwire.runtime.agreed_model import *
from thinwire.runtime.agreed_reads import *
from thinwire.runtime.finish import *
from thinwire.runtime.modes import *
