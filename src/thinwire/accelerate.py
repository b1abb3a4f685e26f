"""For Accelerate, beside `tw.attach`: `skip_broadcast(accelerator)` before `prepare`."""

from thinwire.trainers.start import skip_broadcast

__all__ = ["skip_broadcast"]
