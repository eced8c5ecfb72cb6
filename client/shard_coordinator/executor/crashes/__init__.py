"""Proves that a process has exited, so that no shard waits for its lease. See docs/crashes.md."""
