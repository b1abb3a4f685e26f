"""How the global model gets to a machine that lacks it, with as few bytes as possible.

    sync.py       connects the other modules to a machine's rounds
    download.py   chooses the cheapest way to get the model, and requests the missing parts
    frozen.py     finds the frozen tensors that differ, and decides whether to replace them
    requests.py   those requests, as objects in the store
    provider.py   decides when a machine stores its model; upload.py stores it in a thread
    catch_up_wait.py  slows the rounds down meanwhile, to spare the receiver's link

local_steps/store_rounds/chunks.py has the format, and local_steps/store_rounds/cache.py the cache
on a machine's own disk.
"""
