"""Decides which executors may take a shard, and which of them gets it."""
