"""Measures the leader of a cluster in which several things are large at once."""
