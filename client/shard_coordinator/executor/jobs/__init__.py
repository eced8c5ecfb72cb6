"""Runs the functions of `@executor.job` for each shard, by their schedules.

The modules that choose a job's next run do no I/O, and a test compares random histories with a
model of their rules. `Dispatcher` begins runs with one timer for all shards. A run is work like any
other, so a move waits for it.

- A move or an exit must not repeat a run. So a stop ends only when its records are confirmed, or
  its lease is over, and the next owner reads them from a confirmed leader.
- Executors' clocks differ, so time is the leader's clock, advanced by the lease clock. A record
  that is far ahead is discarded, so that a wrong clock cannot stop a job for long.
- The number of attempts is in the record, or a deploy would reset the retries.
- A cancelled run waits for its thread, which would otherwise overlap with the retry.
- Records have their own route, and take no revision, so they slow down no lease or poll.
"""
