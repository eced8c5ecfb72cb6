"""Proves that a process has exited, so no shard waits for its lease. See docs/failures.md."""
