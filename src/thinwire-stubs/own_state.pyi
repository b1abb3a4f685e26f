from thinwire.trainers.accelerate import *
from thinwire.trainers.per_rank import *
from thinwire.trainers.rank_state import *
