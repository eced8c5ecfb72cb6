"""Finds the shards that must move, and follows each move until its shard runs again."""
