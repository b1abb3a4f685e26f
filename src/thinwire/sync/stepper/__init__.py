"""The steps of one training process, for both `thinwire.connect` and `thinwire run`.

stepper.py    everything between a complete gradient and the next step; start here
summary.py    what the log says about the forecast and the speedup
width_log.py  what it says about the bits
"""
