"""How the global model gets to a machine that lacks it, with as few bytes as possible.

    sync.py       connects the others to a machine's rounds
    download.py   the machine that lacks it chooses the cheapest way, and asks for what is missing
    frozen.py     which of its frozen tensors differ, and whether they may be replaced
    requests.py   those requests, as objects in the store
    provider.py   a machine that has it decides when to store it, and upload.py does so in a thread
    room.py       meanwhile the others leave room on the receiver's link

local_steps/store_rounds/chunks.py has the format, and local_steps/store_rounds/cache.py what a
machine keeps on its own disk.
"""
