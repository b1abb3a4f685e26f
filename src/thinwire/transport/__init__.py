"""The network.

ranks/      moves the frames of a round between the ranks of a process group
listener/   the listener's one port: its store on gRPC, and the switchboard that shares the port
peers/      authenticated TCP connections between training processes, which carry gradients
"""
