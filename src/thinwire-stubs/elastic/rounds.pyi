from thinwire.elastic.attempts import *
