from thinwire.base.link import *
