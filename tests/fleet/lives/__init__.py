"""Generated lives of small fleets, with the real leader and kit in virtual time.

A seed draws 1 to 6 workers, 1 to 300 tenants, and one to three ordinary events. The policy is the
default. Each event may settle before the next, and is judged by the promises in promises.py.

The work, the recorder's readings and the network's latency are modelled. A crash is a cut
connection, so no file lock proves it. There is no Raft.
"""
