from thinwire.trainers.lightning.strategy import *
