"""Tracks the executors' joins, versions and restarts, and the shards that these displace."""
