from thinwire.bucket.reader import *
