"""Decides whether a shard, an executor or everything is broken, and who is excluded for it."""
