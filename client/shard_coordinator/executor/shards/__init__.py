"""Starts, runs and stops the shards that an executor owns."""
