"""How machines find each other and form a group.

    alone --- a machine with a worse bid asks ------> leads a group <---+
      |                                                                 | the leader has left
      +------ a better bid: it asks, and gets a state ---> is a member --+
      ^                                                        |
      +-- it was dropped, or all others are gone, or its group has met a rival

meeting.py defines the objects in the listener's store, and member.py holds one machine's state.
candidate.py asks to be admitted to a group, and leader.py answers such requests.
lineage.py counts the steps that a machine loses when it takes another machine's state.
"""
