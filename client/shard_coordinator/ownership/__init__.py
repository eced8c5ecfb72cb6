"""What code holds while it owns a shard: the handle, its lease, its work and its load."""
