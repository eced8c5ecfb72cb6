"""Measures the nodes' CPU use for a fleet of executors, and how large that fleet can be."""
