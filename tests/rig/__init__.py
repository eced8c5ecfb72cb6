"""Nodes, executors, traffic and checks that the tests and the benchmarks share."""
