from thinwire.bucket.group import *
