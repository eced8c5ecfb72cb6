"""Tracks who may run a shard, and until when: leases, claims, strays and lists of keys."""
