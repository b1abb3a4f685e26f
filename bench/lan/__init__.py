"""A scale model of many GPU machines on a LAN."""
