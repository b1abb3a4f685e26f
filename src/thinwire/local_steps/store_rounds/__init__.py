"""Rounds through an object store or a shared folder: workers need no address, port or server.

    group.py         `Bucket`, the `Group`; start here
    protocol.py      its protocol, which is built from the steps in rounds.py
    manifests.py     decides which updates count in a round
    membership.py    which workers take part
    checkpoints.py   stored models; chunks.py has their format in join mode
    site.py          a worker with several ranks, of which only the first uses the store
    reader.py        reads a run from outside

coordination/store/layout.py names the stored objects.
"""
