"""The flat vector of a model's parameters, under the name that examples use."""

from thinwire.base.flat import *  # noqa: F403
