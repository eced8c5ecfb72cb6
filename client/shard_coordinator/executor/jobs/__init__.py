"""Runs the functions of `@executor.job` for each shard, by their schedules."""
