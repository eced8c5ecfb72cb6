"""Orders the shards that drains must move, and follows them until they run again."""
