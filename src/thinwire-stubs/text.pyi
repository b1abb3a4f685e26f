from thinwire.base.text import *
