from thinwire.trainers.lightning.own_files import *
