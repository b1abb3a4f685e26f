from thinwire.runtime.agreed_model import *
from thinwire.runtime.finish import *
from thinwire.runtime.modes import *
