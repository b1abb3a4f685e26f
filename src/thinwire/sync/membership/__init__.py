"""How machines find each other and form a group.

Each machine posts a *bid*, which says how advanced its model is. A machine with a worse bid asks
the machine with the best bid to admit it, and gets that machine's *state*: the weights and the
optimizer state. A group's *leader* is the member that answers such requests.

    alone --- a machine with a worse bid asks ------> leads a group <---+
      |                                                                 | the leader has left
      +------ a better bid: it asks, and gets a state ---> is a member --+
      ^                                                        |
      +-- it was dropped, or all others are gone, or its group has met a rival

meeting.py defines the rendezvous in the listener's store, and member.py holds one machine's status.
candidate.py asks to be admitted to a group, and leader.py answers such requests.
review.py periodically chooses the bit width, each machine's share of a batch, and the group's size.
decisions.py applies the decisions that follow from an exchange.
lineage.py counts the steps that a machine loses when it takes another machine's state.
"""
