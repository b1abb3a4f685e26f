"""How machines come together.

    alone --- a machine with a worse bid asks ------> leads a group <---+
      |                                                                 | the leader has left
      +------ a better bid: it asks, and gets a state ---> is a member --+
      ^                                                        |
      +-- it was dropped, or all others are gone, or the listener has lost its memory

meeting.py has the objects at the listener, and member.py one machine's state. candidate.py is the
side that asks, and leader.py the one that answers.
"""
