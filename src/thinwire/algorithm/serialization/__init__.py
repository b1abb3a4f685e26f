"""The bytes of frames and bodies, as FORMAT.md defines them.

Long vectors stay on the parameters' device, where device.py encodes and decodes them.
"""
