"""`shard-coordinator demo`: a local cluster under real load and faults."""
