from thinwire.trainers.attach import *
