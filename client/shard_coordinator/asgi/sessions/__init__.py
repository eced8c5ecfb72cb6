"""`Sticky` sessions, which stay in the worker where they began.

`ids` reads and writes the ids that name a worker, and `placement` chooses the worker.
"""
