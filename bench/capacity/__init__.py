"""Benchmark of the largest fleet whose leases one cluster holds."""
