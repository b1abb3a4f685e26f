from thinwire.bucket.protocol import *
