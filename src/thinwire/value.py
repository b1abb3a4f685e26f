"""`Value`, schedules and `Watch`, under the name that the docs use."""

from thinwire.base.arguments import *  # noqa: F403
from thinwire.base.schedules import *  # noqa: F403
from thinwire.base.value import *  # noqa: F403
from thinwire.base.watch import *  # noqa: F403
