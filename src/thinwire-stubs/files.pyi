from thinwire.base.files import *
