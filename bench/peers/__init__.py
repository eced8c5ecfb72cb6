"""Runs etcd and Redis, the systems that the benchmarks compare the coordinator with.

In this package's name, "peers" means those compared systems, and not the other nodes of a Raft
cluster.
"""
