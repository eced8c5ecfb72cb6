"""Benchmark of what a fleet costs the nodes, and of how large it can be."""
