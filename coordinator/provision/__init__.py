"""Writes the folder of a cluster, for `shard-coordinator init` and `shard-coordinator cert`."""
