"""The default method beside DDP, PowerSGD and DiLoCo."""
