from thinwire.trainers.lightning.averages import *
