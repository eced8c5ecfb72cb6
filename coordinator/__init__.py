"""The Shard Coordinator server: assigns shards to executors and replicates the assignment."""

__version__ = "0.22.0"
