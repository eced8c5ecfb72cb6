"""Takes a request to a node: its address, credentials, retries and failover.

A renewal must need no thread of the application's pool, no DNS and usually no new socket:

- Host names are resolved in the library's own threads, and their last addresses are remembered.
- `connector` keeps spare connections. Long polls move to followers, so that they do not fail with
  the leader.
- A client leaves a proxy only after a period without any node's response, because a healthy one
  returns the same errors in each election.
- A heartbeat that finds no leader is retried within an eighth of the remaining lease.
"""
