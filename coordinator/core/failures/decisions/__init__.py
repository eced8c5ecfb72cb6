"""Decides whether a shard or an executor is broken, and retries, parks or excludes it."""
