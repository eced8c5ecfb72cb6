"""The Shard Coordinator server: assigns shards to executors and replicates the assignment."""

__version__ = "0.21.0"
