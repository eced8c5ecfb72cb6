"""Runs etcd and Redis, the systems that the benchmarks compare the coordinator with."""
