"""What a step costs on the members' links, and what follows from that. Read choice.py first."""
